"""Tests `proxy check --nginx`."""

from io import BytesIO

import pytest

from rocinante.agents.affinity.nginx_check import check_site
from rocinante.agents.affinity.proxy_config.nginx_router import render_handover
from rocinante.backends.records import parse_backend_address
from rocinante.backends.settings import BackendConfig, ServiceConfig
from rocinante.errors import ConfigError

WEB = ServiceConfig("web", (BackendConfig(parse_backend_address("10.0.0.5:80")),), cookie=b"route", is_issued=True)
VARIABLE, PLAIN = "proxy_pass http://$rocinante_web;", "proxy_pass http://rocinante_web;"
FORCED = "proxy_cache one; proxy_ignore_headers Expires Set-Cookie;"
HOST = "proxy_set_header Host $host;"
STRICT = "proxy_cookie_flags ~ samesite=strict;"


def find_all(location, http="", generated="", newline="\n"):
    files = {
        "nginx.conf": f"http {{ include conf.d/*.conf;\n{http}\n}}",
        "conf.d/rocinante.conf": generated,
        "conf.d/site.conf": f"server {{ include params; # café\nlocation / {{\n{location}\n}} }}",
        "params": HOST,
    }
    dump = "".join(f"# configuration file /etc/nginx/{name}:\n{text}\n\n" for name, text in files.items())
    return check_site(BytesIO(dump.replace("\n", newline).encode("latin-1")), [WEB])


def check(*arguments, **options):
    try:
        return find_all(*arguments, **options).problems
    except ConfigError as error:
        return list(error.problems)


@pytest.mark.parametrize(
    ("location", "fix"),
    [
        (f'try_files "" @rocinante_web; {VARIABLE}', "use `proxy_pass`"),
        ("proxy_pass http://$rocinante_wbe;", "use one of rocinante_web"),
        ("proxy_pass http://$rocinante_web/app/;", "omit the $"),
        ("proxy_pass https://$rocinante_web;", "write http://"),
        (f"proxy_cache one; {VARIABLE}", "omit the $"),
        (f'{HOST} proxy_set_header Cookie ""; {PLAIN}', "replaces the user's route cookie"),
        (STRICT + VARIABLE, "proxy_cookie_flags ~^route httponly;"),
        (f"proxy_set_header X-A 1; {VARIABLE}", "proxy_set_header Host"),
        (f"include params; {HOST} {VARIABLE}", "/etc/nginx/params:1"),
        (f"{HOST} proxy_set_header X-Cert $ssl_client_cert; {VARIABLE}", "$ssl_client_escaped_cert"),
        (f"proxy_bind 192.0.2.1; {VARIABLE}", "http block"),
        (f"proxy_cache_use_stale error; {VARIABLE}", "invalid_header"),
    ],
)
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_problem_has_its_file_line_and_fix(location, fix, newline):
    (problem,) = check(location, newline=newline)
    assert problem.startswith("/etc/nginx/conf.d/site.conf:3: ")
    assert fix in problem


@pytest.mark.parametrize(
    "http",
    [
        STRICT,
        "map_hash_bucket_size 128;",
        "log_format main '$status $upstream_addr'; access_log /dev/null main;",
        "access_by_lua_block { if a then b() end }",
    ],
)
def test_problem_in_the_http_block_is_reported_there(http):
    (problem,) = check(VARIABLE, http)
    assert problem.startswith("/etc/nginx/nginx.conf:2: ")


@pytest.mark.parametrize(
    "location",
    [
        VARIABLE,
        f"expires 1d; {PLAIN}",
        f'expires 1d; {HOST} proxy_set_header Cookie ""; {VARIABLE}',
        f"{FORCED} proxy_hide_header set-cookie; {PLAIN}",
        f"proxy_cookie_flags ~^route httponly; {STRICT} {VARIABLE}",
        f"{VARIABLE} location /a {{ {FORCED} {STRICT} proxy_pass http://other; }}",
        "proxy_pass http://$rocinante_web$request_uri; proxy_cache off;",
    ],
)
def test_correct_site_has_no_problem(location):
    assert check(location) == []


def test_own_header_must_not_hide_that_of_the_handover():
    generated = render_handover([WEB], {"web": "app"})
    upstream = "upstream app { server 10.0.0.5; }"
    assert check(VARIABLE, upstream, generated) == []
    assert "$rocinante_marker" in check(f"add_header A 1; {VARIABLE}", upstream, generated)[0]


def test_setting_without_a_general_fix_is_a_warning():
    location = FORCED + PLAIN
    findings = find_all(location)
    assert not findings.problems
    assert "caches-and-static-files" in findings.warnings[0]
    assert not find_all(f"proxy_hide_header Set-Cookie; {location}").warnings


@pytest.mark.parametrize(
    ("location", "servers", "upstream", "cause"),
    [
        (f"{VARIABLE} location /a {{ proxy_pass http://app; }}", "server 10.0.0.5;", "", "write http://$rocinante_web"),
        ("proxy_pass http://other;", "", "", "no proxy_pass has a target"),
        (VARIABLE, "server 10.0.0.5;", "ap", "has no upstream ap"),
        (VARIABLE, "server 10.0.0.5; server 10.0.0.6:81; server 10.0.0.7 down;", "app", "add 10.0.0.6:81 to web"),
    ],
)
def test_site_that_disagrees_with_the_services_is_reported(location, servers, upstream, cause):
    generated = render_handover([WEB], {"web": upstream}) if upstream else ""
    (mismatch,) = find_all(location, f"upstream app {{ {servers} }}", generated).problems
    assert cause in mismatch


def test_other_input_is_rejected():
    assert "includes itself" in check("include conf.d/site.conf;")[0]
    assert "site.conf" in check("} } }")[0]
    with pytest.raises(ConfigError, match="nginx -T"):
        check_site(BytesIO(b"nginx: [emerg] unknown directive"), [WEB])
