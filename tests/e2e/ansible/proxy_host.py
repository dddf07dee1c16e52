"""A directory as the host of the agent role's host_proxy.py, with a real agent, a real proxy and a fake systemd."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import redirect_stderr, redirect_stdout
from io import BytesIO, TextIOWrapper
from pathlib import Path
from types import ModuleType
from typing import Any

from rocinante.cli.main import run
from rocinante.tools.bench.ratelimit_envoy import find_envoy
from tests.e2e.ansible.commands import COLLECTION
from tests.integration.agents.affinity.harness import NGINX_MODULES
from tests.integration.agents.ratelimit.harness import NGINX_TEMP_PATHS
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port
from tests.support.tools import ROOT

AGENT = "rocinante-affinity"


class ProxyHost:
    def __init__(self, root: Path, endpoints: Sequence[str]) -> None:
        self.root = root
        self.port = free_port()
        """The port of the site."""
        self.listener = f"127.0.0.1:{free_port()}"
        self.version = "0.8.0"
        self.software = ROOT
        """The directory with the `rocinante` package of that version."""
        self.actions: list[str] = []
        self.after_action: Callable[[], None] = lambda: None
        self._endpoints = endpoints
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        script: Any = ModuleType("host_proxy")
        # An import would leave bytecode in the collection.
        exec((COLLECTION / "roles/agent/files/host_proxy.py").read_text(), vars(script))
        self._run_program = script.run
        script.ROOT = root
        script.run = self._run
        script.DEFAULT_LISTENER = f"127.0.0.1:{free_port()}"
        script.PROBE_RETRY_S = 1.0
        self.script = script
        for name in ("rocinante", "default", "nginx/conf.d", "caddy", "envoy"):
            (root / "etc" / name).mkdir(parents=True)

    def write_nginx_site(self, location: str, stream: str = "") -> None:
        temp_paths = "".join(f"{name}_temp_path {self.root}/{name}; " for name in NGINX_TEMP_PATHS)
        modules = [f"load_module {NGINX_MODULES}/ngx_{name}_module.so;" for name in ("stream", "stream_js") if stream]
        site = f"server {{ listen 127.0.0.1:{self.port}; location / {{ {location} }} }}"
        (self.root / "etc/nginx/nginx.conf").write_text(
            f"{' '.join(modules)} daemon off; pid {self.root}/pid; error_log stderr; events {{}} {stream}\n"
            f"http {{ access_log off; {temp_paths} include conf.d/*.conf; {site} }}\n"
        )

    def build_request(self, services: dict[str, Any], proxy: str = "nginx", **settings: object) -> dict[str, Any]:
        protocols = sorted({service.get("protocol", "http") for service in services.values()})
        return {
            "services": json.dumps({"services": services}),
            "options": f"AFFINITY_OPTIONS=--listen {self.listener}\n",
            "settings": {"proxy": proxy, "files": {}, "options": "", "probe": [], "protocols": protocols} | settings,
        }

    def deploy(self, request: dict[str, Any]) -> list[str]:
        """Applies and commits a request, and returns the warnings."""
        self.actions.clear()
        return [*self.script.apply(request)["warnings"], *self.script.commit({})["warnings"]]

    def read_files(self) -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in (self.root / "etc").rglob("*") if path.is_file()}

    def stop(self, *units: str) -> None:
        for unit in units or list(self._processes):
            if process := self._processes.pop(unit, None):
                process.terminate()
                process.wait(TIMEOUT_S)

    def _run(self, program: str, *arguments: str) -> str:
        if program == "systemctl":
            return self._run_systemctl(arguments[0], arguments[-1])
        if program == "dpkg-query":
            return self.version
        if program == "rocinante" and self.software == ROOT:  # saves the start of a process
            output, errors = (TextIOWrapper(BytesIO(), write_through=True) for _ in range(2))
            with redirect_stdout(output), redirect_stderr(errors):
                status = run(list(arguments))
            if status:
                raise self.script.ProxyProblem(errors.buffer.getvalue().decode())
            return output.buffer.getvalue().decode()
        return str(self._run_program(*self._build_command(program), *arguments))

    def _build_command(self, program: str) -> list[str]:
        homes = [f"XDG_{name}_HOME={self.root}" for name in ("CONFIG", "DATA")]
        return {
            "rocinante": ["env", f"PYTHONPATH={self.software}", sys.executable, "-P", "-m", "rocinante"],
            "nginx": ["nginx", "-e", "stderr", "-c", f"{self.root}/etc/nginx/nginx.conf"],
            "caddy": ["env", *homes, "caddy"],
            "envoy": [find_envoy() or "envoy", "--disable-hot-restart", "--concurrency", "1", "--log-level", "error"],
        }.get(program, [program])

    def _run_systemctl(self, action: str, unit: str) -> str:
        process = self._processes.get(unit)
        if action == "is-active" and not process:
            raise self.script.ProxyProblem("inactive")
        if action == "show":
            return str(self.root) if unit == AGENT else str(process.pid if process else 0)
        if action in ("is-active", "enable"):
            return ""
        self.actions.append(f"{action} {unit}")
        if unit == "nginx" and process and action == "reload-or-restart":
            process.send_signal(signal.SIGHUP)
            return ""
        self.stop(unit)
        if action not in ("stop", "disable"):
            self._start(unit)
        self.after_action()
        return ""

    def _start(self, unit: str) -> None:
        command = self._build_command("rocinante" if unit == AGENT else unit)
        address = f"127.0.0.1:{self.port}"
        if unit == AGENT:
            options = self.script.read_file(self.script.OPTIONS)
            address = self.script.list_listeners(options)[-1]
            command += ["agent", "affinity", "-c", ",".join(self._endpoints), "--quiet", "--timeout=20"]
            command += [f"--services={self.root}{self.script.SERVICES}", f"--control={self.root}/control"]
            command += [f"--state-dir={self.root}/state", *self.script.parse_options(options)]
        elif unit == "caddy":
            command += ["run", f"--config={self.root}/etc/caddy/Caddyfile"]
        elif unit == "envoy":
            command += ["-c", f"{self.root}/etc/envoy/rocinante.yaml"]
        process = subprocess.Popen(command, env=os.environ | {"NOTIFY_SOCKET": ""})
        self._processes[unit] = process
        wait_until(lambda: process.poll() is not None or self.script.accepts_connections(address), poll_s=0.05)
        if process.poll() is not None:
            del self._processes[unit]
            raise self.script.ProxyProblem(f"{unit} failed")
