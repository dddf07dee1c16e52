"""Tests the documentation of the collection's modules, and runs `ansible-test sanity` on all its plugins."""

import json
import os
import shutil
import subprocess
import sys
from importlib.metadata import version

import pytest
import yaml

from tests.e2e.ansible.commands import BIN, COLLECTION, run_ansible
from tests.e2e.ansible.modules import import_plugin

MODULES = [f"rocinante.cluster.{path.stem}" for path in sorted(COLLECTION.glob("plugins/modules/*.py"))]
ONLINE_CHECKS = (
    "ansible-doc",
    "changelog",
    "import",
    "pep8",
    "pylint",
    "runtime-metadata",
    "validate-modules",
    "yamllint",
)
"""For these, ansible-test downloads pip from ci-files.testing.ansible.com, and its tools from PyPI."""


def summarize_options(options):
    keys = "type", "elements", "required", "default", "choices"
    return {name: {key: option.get(key) for key in keys} for name, option in options.items()}


@pytest.mark.slow
def test_ansible_doc_shows_options_that_modules_accept(tmp_path):
    result = run_ansible(tmp_path, str(BIN / "ansible-doc"), "--json", *MODULES)
    assert result.returncode == 0, result.stderr
    documents = json.loads(result.stdout)
    assert list(documents) == [
        f"rocinante.cluster.{name}"
        for name in ("backend", "backend_info", "balancer_host", "node_secrets", "secrets", "unfinished_upgrade")
    ]
    for name, document in documents.items():
        module = import_plugin(f"modules.{name.rpartition('.')[2]}")
        assert summarize_options(document["doc"]["options"]) == summarize_options(module.OPTIONS)
        assert document["return"]
        for task in yaml.safe_load(document["examples"]):
            assert task.get(name, {}).keys() <= module.OPTIONS.keys()


@pytest.mark.extended
@pytest.mark.timeout(1800)
def test_plugins_pass_sanity_checks(tmp_path):
    """ansible-test needs a real directory below ansible_collections/."""
    directory = tmp_path / "ansible_collections" / "rocinante" / "cluster"
    for name in "meta", "plugins":
        shutil.copytree(COLLECTION / name, directory / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(COLLECTION / "galaxy.yml", directory)
    core_version = ".".join(version("ansible-core").split(".")[:2])
    ignored = directory / "tests" / "sanity" / f"ignore-{core_version}.txt"
    ignored.parent.mkdir(parents=True)
    # The collection has the Apache license.
    paths = sorted(path.relative_to(directory) for path in directory.glob("plugins/modules/*.py"))
    ignored.write_text("".join(f"{path} validate-modules:missing-gplv3-license\n" for path in paths))
    python = "{}.{}".format(*sys.version_info)
    command = [BIN / "ansible-test", "sanity", "--local", "--python", python, "--color", "no"]
    if os.environ.get("ROCINANTE_SANITY") != "all":
        command += [f"--skip-test={name}" for name in ONLINE_CHECKS]
    environment = os.environ | {"PATH": f"{BIN}:{os.environ['PATH']}", "LC_ALL": "C.UTF-8"}
    assert (
        subprocess.run(command, cwd=directory, env=environment, stdin=subprocess.DEVNULL, check=False).returncode == 0
    )
