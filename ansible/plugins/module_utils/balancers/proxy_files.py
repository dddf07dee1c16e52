"""Generates the files of nginx, Caddy or Envoy."""

from __future__ import annotations

import shlex
from typing import Final

from .files import Files, list_files, locate, read_file, temporary_file
from .host import HostProblem, Json, run
from .ownership import COPY_SUFFIX, GENERATED_HEADER

DEFAULT_PATHS: Final = {
    "upstreams": "/etc/nginx/conf.d/rocinante.conf",
    "stream": "/etc/nginx/rocinante-stream.conf",
    "script": "/etc/nginx/rocinante-stream.js",
    "caddy": "/etc/caddy/rocinante.caddy",
    "envoy": "/etc/envoy/rocinante.yaml",
    "lua": "/etc/envoy/rocinante.lua",
}
NGINX_PARTS: Final = ("upstreams", "stream", "script")
_PARTS_BY_OPTION: Final = {"--no-leases": ("upstreams", "envoy", "lua"), "--no-queue": ("stream",)}
PROXIES: Final = ("nginx", "caddy", "envoy")


def select_paths(settings: Json) -> dict[str, str]:
    """Returns the path of each generated file by its part."""
    proxy = settings["proxy"]
    parts: tuple[str, ...] = {"nginx": NGINX_PARTS, "envoy": ("envoy", "lua")}.get(proxy, (proxy,))
    for part, path in settings["files"].items():
        if part not in parts or not str(path).startswith("/"):
            raise HostProblem(f"the files of {proxy} must map {' or '.join(parts)} to absolute paths, not {part}")
    has_layer4 = [protocol in ("tcp", "udp") for protocol in settings["protocols"]]
    if proxy == "envoy" and all(has_layer4):
        parts = ("envoy",)
    elif proxy == "nginx":
        parts = ("upstreams",) * (not all(has_layer4)) + ("stream", "script") * any(has_layer4)
    return dict(settings["files"]) or {part: DEFAULT_PATHS[part] for part in parts}


def generate(part: str, services: str, *arguments: str) -> str:
    selections = {"upstreams": ["nginx"], "lua": ["envoy", "--part=script"]} | {name: [name] for name in PROXIES}
    selection = selections.get(part, ["nginx", f"--part={part}"])
    with temporary_file(services) as path:
        return run("rocinante", "proxy", "config", *selection, *arguments, f"--services={path}")


def generate_files(settings: Json, services: str, listener: str, relay: str) -> Files:
    files: Files = {}
    for part, path in select_paths(settings).items():
        arguments = [f"--relay={relay}"] * (bool(relay) and part in ("upstreams", "stream"))
        arguments += [word for word in shlex.split(settings["options"]) if part in _PARTS_BY_OPTION.get(word, (part,))]
        files[path] = generate(part, services, *arguments, f"--agent={listener}")
    return files


def find_generated_files(proxy: str) -> dict[str, str]:
    """Returns the generator's arguments for each generated file in the proxy's directory."""
    paths = [path for path in list_files(f"/etc/{proxy}", "**/*") if locate(path).is_file() and COPY_SUFFIX not in path]
    headers = {path: GENERATED_HEADER.match(read_file(path) or "") for path in paths}
    return {path: header[1] for path, header in headers.items() if header}
