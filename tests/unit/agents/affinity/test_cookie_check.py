"""Tests the check of cookie settings."""

import json

import pytest

from rocinante.agents.affinity.cookie_check import check_cookies
from rocinante.backends.settings import ServiceConfig
from rocinante.cli.main import run


def issued(name="web", cookie="route", attributes=""):
    return ServiceConfig(name, (), ttl_s=600, cookie=cookie.encode(), is_issued=True, cookie_attributes=attributes)


def warn(*services):
    errors, warnings = check_cookies({service.name: service for service in services})
    assert not errors
    return warnings


@pytest.mark.parametrize(
    ("cookie", "attributes", "fragment"),
    [
        ("route", "Path=/; samesite=none", "SameSite=None without Secure"),
        ("route", "Path=/; Partitioned", "Partitioned without Secure"),
        ("route", "Secure", "add Path=/"),
        ("route", "Path=shop", "add Path=/"),
        ("route", "Path=/; Domain=com", "reject Domain=com"),
        ("route", "Path=/; Max-Age=599", "before the ttl ends"),
        ("__secure-route", "Path=/", "unless it is Secure"),
        ("__Host-route", "Path=/a; Secure", "Path=/ and no Domain"),
        ("__Host-route", "Path=/; Secure; Domain=example.com", "Path=/ and no Domain"),
        ("__Host-Http-route", "Path=/; Secure", "unless it is HttpOnly"),
        ("JSESSIONID", "", "many applications"),
    ],
)
def test_setting_that_loses_sessions_has_one_error(cookie, attributes, fragment):
    (error,), warnings = check_cookies({"web": issued(cookie=cookie, attributes=attributes)})
    assert error.startswith("services.web.cookie")
    assert fragment in error
    assert not warnings


@pytest.mark.parametrize(
    ("cookie", "attributes", "fragment"),
    [
        ("route", "Path=/; SameSite=Lax", "a POST from another site"),
        ("route", "Path=/; SameSite=Strict", "a link or a POST"),
        ("route", "Path=/; SameSite=Off", "ignore SameSite=Off"),
        ("route", "Path=/; Secure HttpOnly", "unknown attribute"),
        ("route", "Path=/; Expires=1 Jan 2040", "use Max-Age"),
        ("route", "Path=/; Max-Age=30d", "number of seconds"),
        ("__Secure-route", "", "unless the site uses TLS"),
    ],
)
def test_setting_that_harms_only_some_sites_has_one_warning(cookie, attributes, fragment):
    (warning,) = warn(issued(cookie=cookie, attributes=attributes))
    assert warning.startswith("services.web.cookie")
    assert fragment in warning


def test_sound_settings_have_no_warning():
    assert not warn(
        issued(),
        issued("a", "__Host-a", "path=/; secure; SameSite=None; Partitioned; Max-Age=600;"),
        issued("b", "__Secure-b", "Path=/b; Domain=.example.com; Secure; Priority=High"),
        issued("c", attributes="Path=/c"),
        issued("d", attributes="Path=/; Domain=example.com"),
        *(ServiceConfig(name, (), cookie=b"PHPSESSID", is_learned=True) for name in "ef"),
    )


def test_shared_name_has_one_warning():
    (warning,) = warn(issued(), issued("shop", attributes="Path=/"))
    assert "shop also issues route" in warning
    (warning,) = warn(issued(), ServiceConfig("blog", (), cookie=b"route", is_learned=True))
    assert "the application of blog also sets route" in warning


def test_check_prints_warnings_and_succeeds(tmp_path, capsys):
    service = {"cookie": "a", "issued": True, "cookieAttributes": "Path=/; SameSite=Lax", "backends": ["10.0.0.5:80"]}
    (file := tmp_path / "services.yaml").write_text(json.dumps({"services": {"web": service}}))
    assert run(["proxy", "check", f"--services={file}"]) == 0
    output, errors = capsys.readouterr()
    assert output == "valid; services: web\n"
    assert "warning: services.web.cookieAttributes: with SameSite=Lax" in errors
    assert run(["--output=json", "proxy", "check", f"--services={file}"]) == 0
    assert len(json.loads(capsys.readouterr().out)["warnings"]) == 1
