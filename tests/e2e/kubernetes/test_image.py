"""Tests the container image's entry point and the image properties that the manifests rely on. `make containers` tests
the built image."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import yaml

ROOT: Final = Path(__file__).resolve().parents[3]
CONTAINER: Final = ROOT / "packaging" / "container"


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(CONTAINER / "rocinante"), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def test_a_nodes_lines_go_to_standard_output_and_those_of_other_commands_do_not() -> None:
    node, other = run("node", "--config", "/nonexistent.yaml"), run("config", "check", "/nonexistent.yaml")
    assert (node.returncode, node.stderr) == (2, "")
    assert "/nonexistent.yaml" in node.stdout
    assert (other.returncode, other.stdout) == (2, "")
    assert "/nonexistent.yaml" in other.stderr


def test_the_manifests_know_the_images_user_ports_and_volume() -> None:
    file = (CONTAINER / "Containerfile").read_text()
    said = dict(re.findall(r"^(USER|VOLUME|EXPOSE) (.+)$", file, re.M))
    manifest = ROOT / "packaging" / "kubernetes" / "base" / "statefulset.yaml"
    pod = yaml.safe_load(manifest.read_text())["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    security = pod["securityContext"]
    assert said["USER"] == f"{security['runAsUser']}:{security['runAsGroup']}"
    assert said["EXPOSE"].split() == [str(port["containerPort"]) for port in container["ports"]]
    assert said["VOLUME"] in {mount["mountPath"] for mount in container["volumeMounts"]}
