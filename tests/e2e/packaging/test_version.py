"""Tests that the version number is the same everywhere and that Debian versions sort in build order."""

import runpy
import subprocess
from itertools import pairwise

import yaml

from rocinante.version import __version__
from tests.support.tools import ROOT


def test_collection_and_example_match_package_version() -> None:
    collection = yaml.safe_load((ROOT / "ansible/galaxy.yml").read_text())["version"]
    assert collection.replace("-dev.", ".dev") == __version__  # Galaxy accepts only semantic versions
    example = (ROOT / "ansible/inventories/example/group_vars/rocinante.yml").read_text()
    assert f"/dist/rocinante_{__version__}_amd64.deb" in example


def test_debian_versions_sort_in_build_order() -> None:
    debian_version = runpy.run_path(str(ROOT / "packaging/deb/build.py"))["debian_version"]
    builds = [
        ("0.13.0", 9),
        ("0.14.0.dev0", 0),
        ("0.14.0.dev0", 7 * 86_400),
        ("0.14.0rc1", 3),
        ("0.14.0", 2),
        ("0.14.1", 1),
    ]
    for older, newer in pairwise([debian_version(*build) for build in builds]):
        subprocess.run(["dpkg", "--compare-versions", older, "lt", newer], check=True)
