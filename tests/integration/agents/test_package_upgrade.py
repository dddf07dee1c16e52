"""Tests that running agents import nothing, because an upgrade replaces their libraries and Python itself."""

import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

import httpx
import pytest

from rocinante.cli.agent import conntrack, ipvs
from rocinante.cli.main import run
from tests.integration.agents.sniffer_process import FlowServer
from tests.support.late_imports import LateImports
from tests.support.ports import free_port
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

UNRESOLVED_PROGRAM: Final = """
import sys
from types import LazyImportType
import rocinante.cli.agent.commands
from rocinante.cli.agent.run import AgentRunner
from rocinante.cli.common import CliSettings

with AgentRunner(CliSettings(), None, sys.argv[1], report_interval_s=1, quiet=True):
    for name, module in list(sys.modules.items()):
        if LazyImportType in map(type, list(getattr(module, "__dict__", {}).values())):
            print(name)
"""
AGENT_KINDS: Final = {"affinity", "conntrack", "haproxy", "ipvs", "ratelimit"}
UNUSED_AFTER_START: Final = {"agents.progress", "cli.agent.commands", "cli.diagnostics", "cli.output", "client"}


def test_ratelimit_agent_reloads_after_its_files_are_replaced(tmp_path: Path, flow_server: FlowServer) -> None:
    imports = LateImports(tmp_path / "hook")
    package = shutil.copytree(ROOT / "rocinante", tmp_path / "rocinante")
    limits = tmp_path / "limits.yaml"
    limits.write_text("domain: shop\n")
    address = f"127.0.0.1:{free_port()}"
    options = [f"--limits={limits}", f"--listen={address}", "--control=control", f"--cluster={flow_server.endpoint}"]
    with subprocess.Popen(
        [sys.executable, "-m", "rocinante", "agent", "ratelimit", "--quiet", *options],
        cwd=tmp_path, env=imports.environment, stderr=subprocess.PIPE, text=True,
    ) as agent:  # fmt: skip
        try:
            assert agent.stderr is not None
            assert any("enforcing" in line for line in agent.stderr)
            imports.begin()
            shutil.rmtree(package)
            package.mkdir()
            (package / "__init__.py").write_text("raise ImportError('another release')")
            limits.write_text("domain: shop\ndescriptors: [{key: a, rate_limit: {unit: year, requests_per_unit: 1}}]")
            agent.send_signal(signal.SIGHUP)
            assert "reloaded 1 limit" in next(line for line in agent.stderr if "reload" in line and "limit" in line)
            with httpx.Client(base_url=f"http://{address}", trust_env=False) as http:
                assert [http.get("/limit/shop?a=1").status_code for _ in range(2)] == [200, 429]
                assert http.get("/metrics").is_success
        finally:
            agent.terminate()
        _, errors = agent.communicate()
    assert agent.returncode == 0, errors
    assert imports.read() == []


@pytest.mark.parametrize("kind", sorted(AGENT_KINDS))
def test_agent_resolves_its_lazy_imports(kind: str) -> None:
    unresolved = subprocess.check_output([sys.executable, "-c", UNRESOLVED_PROGRAM, kind], text=True).split()
    unused = UNUSED_AFTER_START | {f"cli.agent.{other}" for other in AGENT_KINDS - {kind}}
    assert {name.removeprefix("rocinante.") for name in unresolved} <= unused


@pytest.mark.parametrize(
    ("module", "loop", "command"), [(conntrack, "announce_routes", "announce"), (ipvs, "guard_rules", "guard")]
)
def test_helper_service_preloads_before_it_runs(monkeypatch, module, loop, command) -> None:
    calls = []
    monkeypatch.setattr(module, "preload_modules", calls.extend)
    monkeypatch.setattr(module, loop, lambda *_: calls.append("run") or [])
    monkeypatch.setattr(ipvs, "IpvsKernel", object)
    assert run(["agent", module.__name__.rpartition(".")[2], command]) == 0
    assert calls == [module.__name__, "run"]
