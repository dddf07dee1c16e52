"""Loads the packaged Prometheus alert rules and runs `promtool`."""

import subprocess
from typing import Any, Final

import yaml

from tests.support.tools import ROOT

RULES_FILE: Final = ROOT / "packaging" / "prometheus" / "rocinante.rules.yml"


def load_alerts() -> dict[str, dict[str, Any]]:
    (group,) = yaml.safe_load(RULES_FILE.read_text())["groups"]
    return {rule["alert"]: rule for rule in group["rules"]}


def run_promtool(*arguments: str, text: str | None = None) -> tuple[int, str]:
    result = subprocess.run(
        ["promtool", *arguments], input=text, text=True, capture_output=True, timeout=300, check=False
    )
    return result.returncode, result.stdout + result.stderr
