"""Applies the advice of `rocinante proxy check --nginx` to a site that needs all of it, as an operator would."""

import re
from typing import Final

import pytest

from rocinante.cli.main import run
from tests.differential.proxies.backend import Reply
from tests.differential.proxies.forms import FormLab
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import generate
from tests.support.ports import free_port

_SITE: Final = """
include conf.d/*.conf;
map_hash_bucket_size 128;
access_by_lua_block { return }
log_format main $upstream_addr;
upstream app { <servers> }
server {
    listen 127.0.0.1:<port>;
    access_log /dev/null main;
    proxy_set_header X-Internal "";
    <locations>
}
"""
_PASS: Final = "proxy_pass http://$rocinante_web;"
_LOCATIONS: Final = {
    "/typo/": "proxy_pass http://$rocinante_wbe;",
    "/uri/": "proxy_pass http://$rocinante_web/uri/;",
    "/scheme/": "proxy_pass https://$rocinante_web;",
    "/expires/": f"expires 1h;\n{_PASS}",
    "/strict/": f"proxy_cookie_flags ~ samesite=strict;\n{_PASS}",
    "/hosts/": f"proxy_set_header Host $host;\nproxy_set_header Host $http_host;\n{_PASS}",
    "/certificate/": f"proxy_set_header X-Certificate $ssl_client_cert;\n{_PASS}",
    "/stale/": f"proxy_cache_use_stale error;\n{_PASS}",
    "/forgotten/": "proxy_pass http://app;",
    "/files/": 'try_files "" @rocinante_web;',
    "/bind/": f"proxy_bind 127.0.0.1;\n{_PASS}",
}
_HANDOVER_LOCATIONS: Final = {
    "/uri/": "proxy_pass http://$rocinante_web/v2/;",
    "/header/": f"add_header X-Frame-Options DENY;\n{_PASS}",
}
_EDITS: Final = (
    (r"end the location with `(.*)`", r"(rocinante_web)/\S*;", r"\1; ADVICE"),
    (r"add `(.*)`", "^", "ADVICE\n"),
    (r"use one of (\w+)", r"rocinante_\w+", "ADVICE"),
    (r"(omit the \$)", r"\$rocinante", "rocinante"),
    (r"write (http://),", r"\w+://", "ADVICE"),
    (r"write (http://\S+)$", r"http://[^;]+", "ADVICE"),
    (r"add (invalid_header)", ";", " ADVICE;"),
    (r"use (\$\w+)", r"\$\w+", "ADVICE"),
    (r"(remove this one)", ".+", ""),
    (r"use `(proxy_pass)`", ".+", _PASS),
)
"""A pattern that finds the advice in a message, and the substitution that applies it to the message's line."""
_MOVES: Final = {"the top of the http block": "^", "the http block": "^", "the server block": r"(?=listen)"}


def check_advice(lab: FormLab, capsys: pytest.CaptureFixture[str], *, is_handover: bool) -> None:
    """Fails unless the advice ends all problems, and each location then keeps a login."""
    directory, port = lab.site.allocate()
    services = lab.agent.directory / "services.yaml"
    options = [f"--agent={lab.agent.address}", f"--relay=127.0.0.1:{free_port()}"]
    options = ["--handover", "--upstream=app"] if is_handover else options
    (directory / "conf.d").mkdir()
    (file := directory / "conf.d/rocinante.conf").write_text(generate(services, "nginx", *options))
    locations = _HANDOVER_LOCATIONS if is_handover else _LOCATIONS
    text = _SITE.replace(
        "<locations>", "".join(f"location {path} {{\n{body}\n}}\n" for path, body in locations.items())
    )
    text = text.replace("<servers>", "".join(f"server {item.address}; " for item in lab.backends))
    text = text.replace("<port>", str(port))
    for _ in range(100):
        files = {directory / "nginx.conf": f"http {{{text}}}", file: file.read_text()}
        (directory / "dump").write_text("".join(f"# configuration file {name}:\n{files[name]}\n" for name in files))
        capsys.readouterr()
        if run(["proxy", "check", f"--services={services}", f"--nginx={directory}/dump"]) == 0:
            break
        text = _apply(text, capsys.readouterr().err.splitlines()[0])
    else:
        raise AssertionError(f"the advice does not end the problems: {text}")
    lab.site.start_nginx(directory, port, http=text, modules=["ndk_http", "ngx_http_lua"])
    for path in locations:
        target = "/v2/" if is_handover and path == "/uri/" else path
        lab.application.replies[f"{target}login"] = Reply(headers=[("Set-Cookie", "login=1")])
        lab.application.requests.clear()
        user = Browser()
        assert [user.open(port, path + page).status for page in ("login", *["a%20b?c"] * 5)] == [200] * 6, path
        requests = lab.application.requests
        assert len({request.backend for request in requests}) == 1, path
        assert requests[-1].target == f"{target}a%20b?c"
        assert "login=1" in (requests[-1].header("Cookie") or ""), path


def _apply(text: str, problem: str) -> str:
    lines = text.split("\n")
    number = int(problem.partition("nginx.conf:")[2].partition(":")[0]) - 1
    if place := _MOVES.get(problem.partition("move it to ")[2]):
        moved = lines.pop(number)
        return re.sub(place, f"\n{moved}\n", "\n".join(lines), count=1)
    for advice, old, new in _EDITS:
        if match := re.search(advice, problem):
            lines[number] = re.sub(old, new, lines[number], count=1).replace("ADVICE", match[1])
            return "\n".join(lines)
    raise AssertionError(f"no operator knows how to apply this: {problem}")
