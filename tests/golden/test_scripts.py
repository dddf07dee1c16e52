"""Lints the scripts of the proxies. Envoy's are templates, so their golden output is linted."""

import json
import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest
import yaml

from rocinante.agents.affinity import proxy_config
from rocinante.agents.affinity.proxy_config.nginx_stream import render_script
from tests.golden.outputs import DIRECTORY
from tests.support.tools import requires

pytestmark = pytest.mark.slow
SCRIPTS = Path(proxy_config.__file__).with_name("scripts")


def lint(*command):
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


@requires("luacheck")
def test_relay_passes_luacheck():
    # 311 is an initial value that is never read, which a multiple assignment needs.
    lint(
        "luacheck",
        "--no-color",
        "--std=ngx_lua",
        "--ignore=311",
        "--read-globals=settings",
        "--",
        SCRIPTS / "relay.lua",
    )


@requires("luacheck")
def test_envoy_scripts_pass_luacheck(tmp_path):
    scripts = [(DIRECTORY / "envoy/handover.lua").read_text()]
    events = list(yaml.parse((DIRECTORY / "envoy/part.yaml").read_text()))
    scripts += [value.value for key, value in pairwise(events) if getattr(key, "value", "") == "inline_string"]
    assert len(scripts) > 1
    for number, text in enumerate(scripts):
        (tmp_path / f"{number}.lua").write_text(text)
    entry_points = "envoy_on_request", "envoy_on_response"
    lint("luacheck", "--no-color", "--std=luajit", "--no-max-line-length", "--globals", *entry_points, "--", tmp_path)


@requires("eslint")
def test_stream_script_passes_eslint(tmp_path, monkeypatch):
    monkeypatch.setenv("NODE_PATH", "/usr/share/nodejs")  # only Debian's own Node.js looks there
    settings = {
        "extends": "eslint:recommended",
        "parserOptions": {"ecmaVersion": 2018, "sourceType": "module"},
        "rules": {"require-atomic-updates": "off"},  # ESLint 7 no longer recommends it
        "globals": dict.fromkeys(("Buffer", "ngx", "require", "setTimeout"), "readonly"),
    }
    (config := tmp_path / "eslintrc.json").write_text(json.dumps(settings))
    (script := tmp_path / "stream.js").write_text(render_script())
    monkeypatch.chdir(tmp_path)  # ESLint 6 fails on a file outside the working directory
    lint("eslint", "--no-eslintrc", "--format=unix", "--config", config, script.name)


def test_running_agent_does_not_import_jinja2():
    modules = "rocinante.cli.agent.commands, rocinante.cli.agent.run, rocinante.agents.affinity.agent"
    lint(sys.executable, "-c", f"import sys, {modules}; assert 'jinja2' not in sys.modules")
