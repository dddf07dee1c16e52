"""Builds the Kubernetes manifests with kustomize, as `kubectl apply -k` does."""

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
"""Oldest supported kubectl minor version. The kustomize in Debian 12's kubectl 1.20 is too old for these files."""


def missing() -> str:
    """Returns the reason why the local kubectl cannot build the manifests, or "" if it can."""
    if shutil.which("kubectl") is None:
        return "kubectl is not installed"
    said = subprocess.run(["kubectl", "version", "--client", "-o", "json"], capture_output=True, text=True, check=False)
    minor = int(re.sub(r"\D", "", json.loads(said.stdout)["clientVersion"]["minor"]))
    return "" if minor >= MINOR_MIN else f"kubectl 1.{minor} is too old: 1.{MINOR_MIN} or later is needed"


def built(overlay: str) -> tuple[dict[str, Any], ...]:
    """Returns the objects that kustomize builds from a directory under packaging/kubernetes."""
    done = subprocess.run(["kubectl", "kustomize", DIRECTORY / overlay], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert not done.stderr, "kustomize printed a warning, probably about a deprecation"
    return tuple(each for each in yaml.safe_load_all(done.stdout) if each)
