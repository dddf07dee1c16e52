"""A directory as the host of the module balancer_host, with a real agent and a real proxy."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from rocinante.tools.bench.ratelimit_envoy import find_envoy
from tests.e2e.ansible.directory_host import DirectoryHost, complete, execute_program, import_part
from tests.integration.agents.affinity.harness import NGINX_MODULES
from tests.integration.agents.ratelimit.harness import NGINX_TEMP_PATHS
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port
from tests.support.tools import ROOT

AGENT = "rocinante-affinity"
affinity_agent = import_part("affinity_agent")
accepts_connections = import_part("sockets").accepts_connections


class ProxyHost(DirectoryHost):
    def __init__(self, root: Path, endpoints: Sequence[str]) -> None:
        super().__init__(root)
        self.enabled |= {"nginx", "caddy", "envoy"}
        self.port = free_port()
        """The port of the site."""
        self.listener = f"127.0.0.1:{free_port()}"
        self.after_action: Callable[[], None] = lambda: None
        self._endpoints = endpoints
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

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
            "kind": "proxy" if proxy else "affinity",
            "services": json.dumps({"services": services}),
            "options": f"AFFINITY_OPTIONS=--listen {self.listener}\n",
            "settings": {"proxy": proxy, "files": {}, "options": "", "probe": [], "protocols": protocols} | settings,
        }

    def stop(self, *units: str) -> None:
        for unit in units or list(self._processes):
            if process := self._processes.pop(unit, None):
                process.terminate()
                process.wait(TIMEOUT_S)

    def execute(self, program: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        if program in ("systemctl", "dpkg-query", "rocinante"):
            return super().execute(program, *arguments)
        return execute_program(*self._build_command(program), *arguments)

    def _build_command(self, program: str) -> list[str]:
        homes = [f"XDG_{name}_HOME={self.root}" for name in ("CONFIG", "DATA")]
        return {
            "rocinante": ["env", f"PYTHONPATH={ROOT}", sys.executable, "-P", "-m", "rocinante"],
            "nginx": ["nginx", "-e", "stderr", "-c", f"{self.root}/etc/nginx/nginx.conf"],
            "caddy": ["env", *homes, "caddy"],
            "envoy": [find_envoy() or "envoy", "--disable-hot-restart", "--concurrency", "1", "--log-level", "error"],
        }.get(program, [program])

    def run_systemctl(self, action: str, unit: str) -> subprocess.CompletedProcess[str]:
        process = self._processes.get(unit)
        if action == "show":
            return complete(str(self.root) if unit == AGENT else str(process.pid if process else 0))
        if unit == "nginx" and process and action == "reload-or-restart":
            process.send_signal(signal.SIGHUP)
        elif action in ("stop", "restart", "reload-or-restart"):
            self.stop(unit)
            if action != "stop":
                self._start(unit)
            self.after_action()
        return super().run_systemctl(action, unit)

    def _start(self, unit: str) -> None:
        command = self._build_command("rocinante" if unit == AGENT else unit)
        address = f"127.0.0.1:{self.port}"
        if unit == AGENT:
            options = self.read(affinity_agent.OPTIONS)
            address = affinity_agent.list_listeners(options)[-1]
            command += ["agent", "affinity", "-c", ",".join(self._endpoints), "--quiet", "--timeout=20"]
            command += [f"--services={self.root}{affinity_agent.SERVICES}", f"--control={self.root}/control"]
            command += [f"--state-dir={self.root}/state", *affinity_agent.parse_options(options)]
        elif unit == "caddy":
            command += ["run", f"--config={self.root}/etc/caddy/Caddyfile"]
        elif unit == "envoy":
            command += ["-c", f"{self.root}/etc/envoy/rocinante.yaml"]
            command += ["--config-yaml", (self.root / "etc/envoy/envoy.yaml").read_text()]
        process = subprocess.Popen(command, env=os.environ | {"NOTIFY_SOCKET": ""})
        self._processes[unit] = process
        wait_until(lambda: process.poll() is not None or accepts_connections(address), poll_s=0.05)
        assert process.poll() is None, f"{unit} failed"
