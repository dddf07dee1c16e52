"""Tests `rocinante proxy config` and `rocinante proxy check`."""

import json
import re
import shutil

import pytest

from rocinante.cli.main import run

WEB = "cookie: route, issued: true"


@pytest.fixture
def run_with(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))

    def run_command(settings, command):
        (tmp_path / "services.yaml").write_text(f"services: {{web: {{{settings}, backends: ['10.0.0.5:80']}}}}")
        return run([*command.split(), f"--services={tmp_path}/services.yaml"]), capsys.readouterr()

    return run_command


@pytest.mark.parametrize("command", ["proxy config caddy", "proxy check"])
@pytest.mark.parametrize(
    ("settings", "error"),
    [
        *(("cookie: sid", "add `learned: true`"), ("cookie: sid, issued: false", "add `learned: true`")),
        ("cookieAttributes: Secure", "add Path=/"),
        *(
            (text, "")
            for text in ("ttl: 1h", "cookie: sid, learned: true", "cookie: user, learned: false", "header: A")
        ),
    ],
)
def test_service_that_would_lose_logins_is_an_error(run_with, command, settings, error):
    status, output = run_with(settings, command)
    assert status == (2 if error else 0)
    assert bool(output.out) != bool(output.err)
    assert error in output.err


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "expected the output"),
        ("[]", "expected the output"),
        ('{"apps": {"http": {"servers": {}}}}', "no site imports"),
    ],
)
def test_check_rejects_other_input_for_caddy(run_with, tmp_path, text, cause):
    (tmp_path / "adapted").write_text(text)
    status, output = run_with(WEB, f"proxy check --caddy {tmp_path}/adapted")
    assert status == 2
    assert cause in output.err


@pytest.mark.parametrize(("proxy", "mode"), [("nginx", 0o600), ("caddy", 0o644)])
def test_output_replaces_the_file_and_hides_only_a_key(run_with, tmp_path, proxy, mode):
    (file := tmp_path / "file").write_text("previous")
    file.chmod(0o666)
    (link := tmp_path / "link").symlink_to(file)
    with file.open() as reader:
        assert run_with(WEB, f"proxy config {proxy} --output {link}") == (0, ("", ""))
        assert reader.read() == "previous"
    assert file.read_text() == run_with(WEB, f"proxy config {proxy}")[1].out
    assert file.stat().st_mode & 0o777 == mode


@pytest.mark.parametrize(
    ("settings", "name", "cause"),
    [("tll: 1h", "file", "tll"), (WEB, "missing/file", "cannot write"), (WEB, "", "not a regular file")],
)
def test_output_is_kept_after_an_error(run_with, tmp_path, settings, name, cause):
    (tmp_path / "file").write_text("previous")
    status, output = run_with(settings, f"proxy config nginx --output {tmp_path / name}")
    assert status == 2
    assert cause in output.err
    assert (tmp_path / "file").read_text() == "previous"


def test_output_still_selects_a_format(run_with):
    assert json.loads(run_with(WEB, "proxy config caddy --output json")[1].out)["proxy"] == "caddy"


@pytest.mark.parametrize("settings", [WEB, "cookie: sid, learned: true", "protocol: tcp, listen: '192.0.2.1:80'"])
def test_nginx_has_no_internal_port_by_default(run_with, settings):
    text = run_with(settings, "proxy config nginx")[1].out
    assert "listen unix:/run/rocinante-proxy/nginx/" in text
    assert not re.search(r"\b127\.\d", text)


def check_nginx(run_with, tmp_path, settings, user="root"):
    site = "server { proxy_set_header Host $host; location / { proxy_pass http://$rocinante_web; } }"
    files = {"nginx.conf": f"user {user}; http {{ include file; {site} }}", "file": (tmp_path / "file").read_text()}
    (tmp_path / "dump").write_text("".join(f"# configuration file /{name}:\n{text}\n" for name, text in files.items()))
    status, output = run_with(settings, f"proxy check --nginx {tmp_path}/dump")
    assert status == (2 if output.err else 0)
    return output.err


def test_check_finds_an_outdated_nginx_file_whatever_its_options(run_with, tmp_path):
    run_with(WEB, f"proxy config nginx --no-leases --agent 127.0.0.1:9 --output {tmp_path}/file")
    assert not check_nginx(run_with, tmp_path, f"{WEB}, ttl: 2h")
    for settings in "cookie: other, issued: true", f"{WEB}, cookieAttributes: Path=/; Secure":
        assert "/file: its service web is outdated" in check_nginx(run_with, tmp_path, settings)


@pytest.mark.root
def test_check_finds_nginx_workers_that_cannot_reach_the_sockets(run_with, tmp_path):
    (sockets := tmp_path / "sockets").mkdir()
    sockets.chmod(0o750)
    shutil.chown(sockets, group="daemon")
    run_with(WEB, f"proxy config nginx --agent {sockets}/http --relay 127.0.0.1:9 --output {tmp_path}/file")
    assert "add bin to the group daemon" in check_nginx(run_with, tmp_path, WEB, "bin")
    for user in "root", "daemon", "bin daemon", "user-of-another-host":
        assert not check_nginx(run_with, tmp_path, WEB, user)
