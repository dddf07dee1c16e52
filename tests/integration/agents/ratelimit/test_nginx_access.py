"""Tests of the nginx configuration in docs/limits.md on sites with access rules, using a real nginx."""

import base64
import http.client
from pathlib import Path

import pytest

from tests.integration.agents.ratelimit.harness import (
    LIMITS_TEMPLATE,
    get_status,
    load_limited_site,
    run_agent,
    run_nginx,
)
from tests.integration.client.servers import WAIT_TIMEOUT_S, in_process_cluster
from tests.support.polling import wait_until
from tests.support.ports import free_ports
from tests.support.tools import requires

OFFICE_ADDRESS = "127.0.0.7"
PASSWORD_HEADER = {"Authorization": "Basic " + base64.b64encode(b"staff:secret").decode()}
COOKIE_HEADER = {"Cookie": "login=yes"}
BASIC_AUTH = "auth_basic staff; auth_basic_user_file passwords;"
LOGIN_LOCATION = "location = /_login { internal; if ($cookie_login) { return 204; } return 401; }"
ACCESS_RULES = {
    "satisfy_any": (
        f"satisfy any; allow {OFFICE_ADDRESS}; deny all; {BASIC_AUTH}",
        [(OFFICE_ADDRESS, {}), ("127.0.0.1", PASSWORD_HEADER)],
    ),
    "login": ("auth_request /_login;", [("127.0.0.1", COOKIE_HEADER)]),
    "login_or_office": (
        f"satisfy any; allow {OFFICE_ADDRESS}; deny all; auth_request /_login;",
        [(OFFICE_ADDRESS, {}), ("127.0.0.1", COOKIE_HEADER)],
    ),
}
"""Maps a scenario name to its nginx directives and to the (source address, headers) pairs that they admit."""
BLOCKS = {"http": "", "server": "server {\n"}


def post(port: int, source: str, headers: dict[str, str]) -> tuple[int, bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, WAIT_TIMEOUT_S, source_address=(source, 0))
    try:
        connection.request("POST", "/a%2Fb?c=d", "body", headers)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


@pytest.mark.slow
@requires("nginx")
@pytest.mark.parametrize(
    ("rules", "block"), [("login_or_office", "http"), ("satisfy_any", "server"), ("login", "http")]
)
def test_nginx_recipe_enforces_access_rules_and_limit(tmp_path: Path, rules: str, block: str) -> None:
    directives, admitted = ACCESS_RULES[rules]
    (tmp_path / "limits.yaml").write_text(LIMITS_TEMPLATE % 2)
    (tmp_path / "passwords").write_text("staff:{PLAIN}secret\n")
    port, app = free_ports(2)
    with in_process_cluster() as cluster, run_agent(cluster, tmp_path / "limits.yaml", "lb1") as agent:
        text = load_limited_site(agent, tmp_path, p8080=str(port), p8000=str(app)).replace("100ms", "60s")
        assert BLOCKS[block] in text
        text = text.replace(BLOCKS[block], f"{BLOCKS[block]}{directives}\n", 1)
        text = text.replace("location / {", f"{LOGIN_LOCATION}\nlocation / {{", 1)
        text += f'server {{ listen 127.0.0.1:{app}; return 200 "$request_method $request_uri $content_length"; }}'
        with run_nginx(tmp_path, text):
            wait_until(lambda: get_status(port, "/") != 0)
            for number, (source, credentials) in enumerate(admitted):
                user = {"x-user": f"user{number}"}
                assert [post(port, "127.0.0.1", user)[0] for _ in range(3)] == [401] * 3
                assert [post(port, source, user | credentials) for _ in range(2)] == [(200, b"POST /a%2Fb?c=d 4")] * 2
                assert post(port, source, user | credentials)[0] == 429
            agent.stop()
            wait_until(lambda: get_status(agent.port, "/healthcheck") == 0)
            assert post(port, "127.0.0.1", user)[0] == 401, "a stopped agent grants no access"
            assert post(port, source, user | credentials)[0] == 200
