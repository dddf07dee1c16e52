"""Loads the packaged Prometheus alert rules and runs `promtool`."""

from __future__ import annotations

import subprocess
from typing import Any, Final

import yaml

from tests.support.tools import ROOT

RULES: Final = ROOT / "packaging" / "prometheus" / "rocinante.rules.yml"


def alerts() -> dict[str, dict[str, Any]]:
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    return {rule["alert"]: rule for rule in group["rules"]}


def promtool(*arguments: str, text: str | None = None) -> tuple[int, str]:
    done = subprocess.run(
        ["promtool", *arguments], input=text, text=True, capture_output=True, timeout=300, check=False
    )
    return done.returncode, done.stdout + done.stderr
