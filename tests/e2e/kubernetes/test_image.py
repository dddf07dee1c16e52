"""Tests the container image's entry point and the image properties that the manifests rely on. `make containers` tests
the built image."""

import re
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest
import yaml

ROOT: Final = Path(__file__).resolve().parents[3]
CONTAINER_DIR: Final = ROOT / "packaging" / "container"


def run_entry_point(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, str(CONTAINER_DIR / "rocinante"), *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_only_node_command_logs_to_stdout() -> None:
    node, other = (
        run_entry_point("node", "--config", "/nonexistent.yaml"),
        run_entry_point("config", "check", "/nonexistent.yaml"),
    )
    assert (node.returncode, node.stderr) == (2, "")
    assert "/nonexistent.yaml" in node.stdout
    assert (other.returncode, other.stdout) == (2, "")
    assert "/nonexistent.yaml" in other.stderr


def test_build_names_a_missing_docker_daemon(tmp_path):
    docker = tmp_path / "docker"
    docker.write_text("#!/bin/sh\necho 'Cannot connect to the Docker daemon' >&2\nexit 1\n")
    docker.chmod(0o755)
    command = [sys.executable, CONTAINER_DIR / "image.py"]
    result = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert result.stderr.startswith("docker does not work: Cannot connect to the Docker daemon\nstart its daemon")


def test_manifests_match_image_user_ports_and_volume() -> None:
    containerfile = (CONTAINER_DIR / "Containerfile").read_text()
    instructions = dict(re.findall(r"^(USER|VOLUME|EXPOSE) (.+)$", containerfile, re.M))
    manifest = ROOT / "packaging" / "kubernetes" / "base" / "statefulset.yaml"
    pod = yaml.safe_load(manifest.read_text())["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    security = pod["securityContext"]
    assert instructions["USER"] == f"{security['runAsUser']}:{security['runAsGroup']}"
    assert instructions["EXPOSE"].split() == [str(port["containerPort"]) for port in container["ports"]]
    assert instructions["VOLUME"] in {mount["mountPath"] for mount in container["volumeMounts"]}
