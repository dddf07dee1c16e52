"""Builds docs/examples/first.go with Debian's Go module packages, so that nothing is downloaded."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.doc_examples import EXAMPLES_DIRECTORY
from tests.support.tools import ROOT

GO_MODULES = Path("/usr/share/gocode")
"""The directory in which Debian installs Go modules."""
needs_go = pytest.mark.skipif(
    not (shutil.which("go") and GO_MODULES.exists()), reason="Debian's Go and its modules are missing"
)


def build_go_example(directory: Path) -> Path:
    source, program = directory / "src" / "first", EXAMPLES_DIRECTORY / "first.go"
    source.mkdir(parents=True)
    shutil.copy(program, source)
    (generate,) = re.findall(r"^//\t(protoc .*)$", program.read_text(), re.M)
    generate = generate.replace("-I../proto", "-Iproto").replace("_out=.", f"_out={source}")
    subprocess.run(generate.split(), cwd=ROOT, check=True)
    settings = {"GOPATH": f"{directory}:{GO_MODULES}", "GO111MODULE": "off", "GOCACHE": str(directory / "cache")}
    subprocess.run(["go", "build", "-o", directory / "program", "first"], env=os.environ | settings, check=True)
    return directory / "program"
