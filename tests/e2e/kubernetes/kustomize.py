"""The manifests as `kubectl apply -k` sends them."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

import yaml

DIRECTORY: Final = Path(__file__).resolve().parents[3] / "packaging" / "kubernetes"
MINOR_MIN: Final = 21
"""Debian 12 has kubectl 1.20, whose kustomize is too old for these files."""


def missing() -> str:
    """Why this host's kubectl cannot do it; "": it can."""
    if shutil.which("kubectl") is None:
        return "kubectl is missing"
    said = subprocess.run(["kubectl", "version", "--client", "-o", "json"], capture_output=True, text=True, check=False)
    minor = int(re.sub(r"\D", "", json.loads(said.stdout)["clientVersion"]["minor"]))
    return "" if minor >= MINOR_MIN else f"kubectl 1.{minor} is too old: 1.{MINOR_MIN} or later is needed"


def built(overlay: str) -> tuple[dict[str, Any], ...]:
    """The objects of a directory below packaging/kubernetes."""
    done = subprocess.run(["kubectl", "kustomize", DIRECTORY / overlay], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert not done.stderr, "a warning about what is deprecated"
    return tuple(each for each in yaml.safe_load_all(done.stdout) if each)
