"""Tests that running agents need none of the package's files, which an upgrade replaces."""

import ast
import json
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import httpx
import pytest

from tests.integration.agents.sniffer_process import FlowServer
from tests.support.ports import free_port
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

AGENT_PROGRAM: Final = """
import os, sys
from rocinante.cli.main import main

def report_import(event, arguments):
    if event == "import" and not os.path.exists("rocinante/version.py"):
        if arguments[0].partition(".")[0] not in sys.stdlib_module_names:
            print("late import:", arguments[0], flush=True)

sys.addaudithook(report_import)
main()
"""
LIST_MODULES_PROGRAM: Final = """
import importlib, json, sys
from rocinante.cli.agent.run import preload_modules
importlib.import_module(sys.argv[1])
preload_modules()
print(json.dumps({name: module.__file__ for name, module in sys.modules.items() if name.startswith("rocinante.")}))
"""


def test_ratelimit_agent_reloads_after_its_files_are_replaced(tmp_path: Path, flow_server: FlowServer) -> None:
    package = shutil.copytree(ROOT / "rocinante", tmp_path / "rocinante")
    limits = tmp_path / "limits.yaml"
    limits.write_text("domain: shop\n")
    address = f"127.0.0.1:{free_port()}"
    options = [f"--limits={limits}", f"--listen={address}", "--control=control", f"--cluster={flow_server.endpoint}"]
    with subprocess.Popen(
        [sys.executable, "-c", AGENT_PROGRAM, "agent", "ratelimit", "--quiet", *options],
        cwd=tmp_path, env={"PYTHONPATH": str(tmp_path)}, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
    ) as agent:  # fmt: skip
        try:
            assert agent.stderr is not None
            assert any("enforcing" in line for line in agent.stderr)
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
        late_imports, errors = agent.communicate()
    assert (agent.returncode, late_imports) == (0, ""), errors


def iter_lazy_imports(path: str) -> Iterator[str]:
    text = Path(path).read_text()
    for function in ast.walk(ast.parse(text if "    from rocinante" in text else "")):
        if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            yield from (node.module or "" for node in ast.walk(function) if isinstance(node, ast.ImportFrom))


@pytest.mark.parametrize("agent", sorted(path.parent.name for path in ROOT.glob("rocinante/agents/*/agent.py")))
def test_lazy_imports_of_agent_are_preloaded(agent: str) -> None:
    command = [sys.executable, "-c", LIST_MODULES_PROGRAM, f"rocinante.agents.{agent}.agent"]
    loaded = json.loads(subprocess.check_output(command, cwd=ROOT))
    lazy = {name for path in loaded.values() if path.endswith(".py") for name in iter_lazy_imports(path)}
    # Only short commands explain their connection errors with this module.
    assert {name for name in lazy if name.startswith("rocinante.")} - set(loaded) == {"rocinante.cli.diagnostics"}
