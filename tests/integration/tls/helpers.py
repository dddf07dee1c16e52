"""Runs the command line against a cluster that has a secret."""

import os
import subprocess
import sys


def run_command(*arguments, token=None, **environment):
    if token is not None:
        environment["ROCINANTE_TOKEN"] = token
    command = [sys.executable, "-m", "rocinante", *map(str, arguments)]
    return subprocess.run(command, env=os.environ | environment, capture_output=True, text=True, check=False)


def issue_token(cluster, name, *permissions):
    """Adds a caller to the default access file as the manual does, and returns its token."""
    access, file = cluster.directory / "access.yaml", cluster.directory / f"{name}.token"
    options = [f"--may={permission}" for permission in permissions]
    result = run_command("--config", cluster.config, "access", "token", name, *options, "--save", file)
    assert result.returncode == 0, result.stderr
    with access.open("a") as output:
        output.write(result.stdout)
    return file.read_text().strip()
