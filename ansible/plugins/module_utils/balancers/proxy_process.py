"""Validates the configuration of nginx, Caddy or Envoy, and reloads it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

from .files import Files, locate, read_file, write_files
from .host import RELOAD_TIMEOUT_S, HostProblem, run, wait_until

_ENVOY_SITE: Final = "/etc/envoy/envoy.yaml"


def validate(proxy: str, files: Files) -> None:
    """Raises HostProblem if the proxy rejects its configuration with these files. A site includes them by their paths,
    so they are in place during the test."""
    commands = {
        "nginx": ["nginx", "-t", "-q"],
        # `caddy validate` would create the site's log files for root. Caddy keeps its configuration if a reload fails.
        "caddy": ["caddy", "adapt", "--adapter=caddyfile", f"--config={locate('/etc/caddy/Caddyfile')}"],
        "envoy": ["envoy", "--mode", "validate", *_list_envoy_sources(files)],
    }
    previous = {path: read_file(path) for path in files}
    try:
        write_files(files)
        run(*commands[proxy])
    finally:
        write_files(previous)


def _list_envoy_sources(files: Files) -> list[str]:
    """Only HTTP services, which have a script, need the site's configuration."""
    written = {path: text for path, text in files.items() if text}
    sources = {path: text for path, text in written.items() if text.startswith("#")}
    if len(written) > 1:
        sources[_ENVOY_SITE] = read_file(_ENVOY_SITE) or ""
    # Linux limits an argument to 128 KiB, so the larger file is passed by its path.
    larger = max(sources, key=lambda path: len(sources[path]), default=_ENVOY_SITE)
    merged = "".join(text for path, text in sources.items() if path != larger)
    return ["-c", str(locate(larger)), "--config-yaml", merged or "{}"]


def list_nginx_workers() -> dict[str, bool]:
    """Returns whether each worker still accepts connections, by its process ID."""
    master = run("systemctl", "show", "--property=MainPID", "--value", "nginx").strip()
    workers = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            title = (process / "cmdline").read_bytes()
            if title.startswith(b"nginx: worker") and f"\nPPid:\t{master}\n" in (process / "status").read_text():
                workers[process.name] = b"shutting down" not in title
    return workers


def reload_proxy(proxy: str) -> set[str]:
    """Makes the proxy use its files, and returns the workers that nginx has replaced."""
    previous = {pid for pid, accepts in list_nginx_workers().items() if accepts} if proxy == "nginx" else set()
    run("systemctl", "reload-or-restart", proxy)

    def has_new_workers() -> bool:
        accepting = {pid for pid, accepts in list_nginx_workers().items() if accepts}
        return bool(accepting) and accepting.isdisjoint(previous)

    # The command only sends a signal, and nginx keeps its configuration if it cannot open a port.
    if proxy == "nginx" and not wait_until(has_new_workers, RELOAD_TIMEOUT_S):
        raise HostProblem("nginx did not load its new configuration; its error log has the cause")
    return previous
