"""Tests `rocinante proxy check --haproxy`, and the services that `proxy config haproxy` refuses."""

import json

import pytest

from rocinante.cli.main import run
from tests.support.doc_examples import read_example

SERVICE = {"cookie": "route", "issued": True, "backends": ["10.0.0.5:8000"]}
TABLE = "backend app\n  stick-table type string size 1k peers cluster\n"
OWN_BACKEND = "backend app\n  server s1 10.0.0.5:8000\n  http-request deny if { path_beg /admin }\n"


@pytest.fixture
def check(tmp_path, capsys):
    """Returns the exit status and the messages for the given files."""

    def check(*texts, services=None):
        arguments = []
        for number, text in enumerate(texts):
            (tmp_path / f"{number}.cfg").write_text(text)
            arguments.append(f"--haproxy={tmp_path}/{number}.cfg")
        if services:
            (tmp_path / "services.yaml").write_text(json.dumps({"services": {"web": services}}))
            arguments.append(f"--services={tmp_path}/services.yaml")
        return run(["proxy", "check", *arguments]), capsys.readouterr().err

    return check


@pytest.fixture
def generate(tmp_path, capsys):
    def generate(service, *options):
        (tmp_path / "services.yaml").write_text(json.dumps({"services": {"web": service}}))
        status = run(["proxy", "config", "haproxy", f"--services={tmp_path}/services.yaml", *options])
        return capsys.readouterr()[bool(status)]

    return generate


@pytest.mark.parametrize(
    "rule",
    [
        "stick on req.cook(PHPSESSID){}",
        "stick store-response res.cook(JSESSIONID),lower{} if TRUE",
        "stick on cookie(sid){}",
        "stick on 'url_param(session_id){}'",
        "http-request track-sc1 req.hdr(Authorization){}",
        "http-request set-var(txn.a) req.cook(sid)\n  stick on var(txn.a){}",
        "http-request set-var-fmt(txn.a) %[src]-%[req.fhdr(cookie){}]\n  stick on var(txn.a)",
        "frontend other\n  tcp-request content track-sc0 hdr(x-api-key){} table app",
        "stick on req.cook(sid){} table cluster/t\npeers cluster\n  table t type string size 1k",
    ],
)
def test_check_finds_raw_session_ids_in_shared_tables(check, rule):
    status, message = check(f"{TABLE}  {rule.format('')}")
    assert status == 2
    assert "shares raw session IDs" in message
    assert check(f"{TABLE}  {rule.format(',sha1,hex')}") == (0, "")


def test_check_accepts_keys_that_are_not_secret_or_not_shared(check):
    assert check(f"{TABLE}  stick on req.hdr(host)\n  # stick on req.cook(sid)") == (0, "")
    assert check(TABLE.replace("peers cluster", "\n  stick on req.cook(sid)")) == (0, "")


def test_check_finds_a_table_that_prevents_a_new_login(check):
    text = f"{TABLE}  stick match req.cook(sid),sha1\n  stick store-response res.cook(sid),sha1\n"
    assert "0.cfg:3: a user whose server is gone" in check(text)[1]
    assert check(text.replace("stick match", "stick on")) == (0, "")


@pytest.mark.parametrize("name", ["sums.cfg", "bans.cfg"])
def test_check_finds_a_table_that_ignores_ipv6(check, name):
    text = read_example(f"haproxy/{name}")
    assert check(text) == (0, "")
    assert "use `type ipv6`" in check(text.replace("type ipv6", "type ip"))[1]
    assert check(text.replace("type ipv6", "type ip").replace(":::80", ":80")) == (0, "")


def test_check_compares_the_site_with_the_services(check, generate):
    site, generated = read_example("haproxy/haproxy.cfg"), generate(SERVICE)
    assert check(site, generated, services=SERVICE) == (0, "")
    for texts, service, problem in (
        ([site], SERVICE, "0.cfg:12: rocinante_web is missing"),
        ([site, generated], SERVICE | {"ttl": "7m"}, "generate it again"),
        ([site.replace("rocinante_web", "app"), generated], SERVICE, "no frontend uses rocinante_web"),
        (["{}"], SERVICE, "expected a configuration of HAProxy"),
        (['backend "app'], SERVICE, "0.cfg:1: no closing quotation"),
    ):
        status, message = check(*texts, services=service)
        assert status == 2
        assert problem in message


def test_check_finds_rules_that_users_bypass(check, generate):
    site = read_example("haproxy/haproxy.cfg") + OWN_BACKEND
    marking = generate(SERVICE, "--handover").partition("# In your own backend:")[2]
    for text, expected in (site, 0), (site + marking, 2):
        status, message = check(text, generate(SERVICE), services=SERVICE)
        assert status == expected
        assert message.count("does not apply to the users of rocinante_web") == 1


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"header": "X-Tenant"}, "routes by a cookie"),
        ({"protocol": "tcp", "listen": "192.0.2.1:1883"}, "example for TCP"),
        (SERVICE | {"cookie": "ro'ute"}, "cookie name"),
        (SERVICE | {"backends": ["app.example.com:80"]}, "requires IP addresses"),
        ({"cookie": "sid", "learned": True}, "use `cookie: route` and `issued: true`"),
        ({"cookie": "sid", "learned": False}, "use `cookie: route` and `issued: true`"),
    ],
)
def test_config_refuses_a_service_that_haproxy_cannot_serve(generate, settings, problem):
    assert problem in generate({"backends": SERVICE["backends"]} | settings)


def test_raw_session_ids_do_not_block_the_handover_that_removes_them(check, generate):
    marking = generate(SERVICE, "--handover").partition("# In your own backend:")[2]
    status, message = check(f"{TABLE}  stick match req.cook(sid)\n  stick store-response res.cook(sid){marking}")
    assert status == 0
    assert "shares raw session IDs" in message
