"""Builds the Kubernetes manifests with kustomize, as `kubectl apply -k` does."""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any, Final

import yaml

MANIFESTS_DIR: Final = Path(__file__).resolve().parents[3] / "packaging" / "kubernetes"
KUBECTL_MINOR_MIN: Final = 21
"""Oldest supported kubectl minor version. The kustomize in Debian 12's kubectl 1.20 is too old for these files."""


def unavailable_reason() -> str:
    """Returns the reason why the local kubectl cannot build the manifests, or "" if it can."""
    if shutil.which("kubectl") is None:
        return "kubectl is not installed"
    process = subprocess.run(
        ["kubectl", "version", "--client", "-o", "json"], capture_output=True, text=True, check=False
    )
    minor = int(re.sub(r"\D", "", json.loads(process.stdout)["clientVersion"]["minor"]))
    return (
        "" if minor >= KUBECTL_MINOR_MIN else f"kubectl 1.{minor} is too old: 1.{KUBECTL_MINOR_MIN} or later is needed"
    )


def build_overlay(overlay: str) -> tuple[dict[str, Any], ...]:
    """Returns the objects that kustomize builds from a directory under packaging/kubernetes."""
    process = subprocess.run(
        ["kubectl", "kustomize", MANIFESTS_DIR / overlay], capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stderr
    assert not process.stderr, "kustomize printed a warning, probably about a deprecation"
    return tuple(document for document in yaml.safe_load_all(process.stdout) if document)
