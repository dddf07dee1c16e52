"""Runs the collection's modules without a playbook, which saves the seconds that Ansible needs to start."""

import importlib
import json
import os
import subprocess
import sys
import tempfile
from types import ModuleType
from typing import Any, Final
from unittest.mock import patch

from tests.e2e.ansible.commands import COLLECTION

COLLECTIONS_PATH: Final = COLLECTION / "collections"
PLUGINS_PACKAGE: Final = "ansible_collections.rocinante.cluster.plugins"


def import_plugin(name: str) -> ModuleType:
    """Imports a file such as `module_utils.rest`, without Ansible's import hooks."""
    with patch.object(sys, "path", [str(COLLECTIONS_PATH), *sys.path]):
        return importlib.import_module(f"{PLUGINS_PACKAGE}.{name}")


def run_module(name: str, **options: object) -> dict[str, Any]:
    """Returns the result of a module, with `failed` and with its warnings as one text."""
    with tempfile.NamedTemporaryFile("w") as file:
        json.dump({"ANSIBLE_MODULE_ARGS": options}, file)
        file.flush()
        command = [sys.executable, "-P", "-m", f"{PLUGINS_PACKAGE}.modules.{name}", file.name]
        environment = os.environ | {"PYTHONPATH": str(COLLECTIONS_PATH)}
        process = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert process.stdout.strip().startswith("{"), process.stdout + process.stderr
    result = json.loads(process.stdout)
    return result | {"failed": process.returncode != 0, "warnings": str(result.get("warnings", ""))}
