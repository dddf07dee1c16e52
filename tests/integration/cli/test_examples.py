"""Runs the command lines in the README and the docs verbatim, if a single-host cluster can serve them.

Addresses are replaced with those of the test cluster, and system directories with the working directory of the test.
Most lines run in this process, because starting a shell and an interpreter for each would be slow."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from rocinante.client import Client
from rocinante.stick_tables import TYPES, Column, KeyType, StickEntry, StickTable, encode_data
from tests.integration.cli.runner import RunCli
from tests.support.cluster import Cluster
from tests.support.tools import ROOT, requires

SKIPPED_COMMAND: Final = re.compile(
    r"rocinante (?:-c \S+ )?(?:bench|dev|node|secret|agent|link|members|snapshot restore|snapshot save left)\b"
    r"|rocinante backend (?:drain|enable) \"\$backend"  # tests/integration/agents/affinity/deployment.py runs these
    r"|rocinante backend (?:drain|enable) \S+:\$1"  # lines of a shell function, which test_tutorial.py runs
    r"|rocinante proxy config nginx --services services\.yaml"  # part of a loop, which test_tutorial.py runs
    r"|curl .*(?:--unix-socket|--netrc-file|\?links|192\.0\.2\.)"
)
"""Matches commands that need several hosts, datacenters or load balancers, or that start their own cluster."""
COMMAND_LINE: Final = re.compile(r"^ {4,}(?:\$ )?((?:rocinante|curl) (?:.*\\\n)*.*)$", re.M)
SETUP_COMMANDS: Final = {
    "install.md": f"cp {ROOT}/packaging/rocinante.example.yaml rocinante.yaml",
    "kubernetes.md": "rocinante certificate authority",
    "operations.md": "rocinante snapshot save state.snap",
}
"""Maps a document to the setup commands that its text expects the reader to have run first."""
SIMPLE_COMMAND: Final = re.compile(r"(?P<words>rocinante [^|>$]*)(?:(?P<how>>>?) (?P<file>\S+))?")
"""Matches command lines that can run without a shell."""
SHELL_PRELUDE: Final = 'rocinante() { "$PYTHON" -m rocinante "$@"; }; set -eo pipefail; '
EXAMPLES_BY_DOCUMENT: Final = {
    document.name: lines
    for document in (ROOT / "README.md", *sorted((ROOT / "docs").glob("*.md")))
    if (lines := [line for line in COMMAND_LINE.findall(document.read_text()) if not SKIPPED_COMMAND.match(line)])
}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(tmp_path_factory.mktemp("one"), 1, storage={"engine": "memory"}) as cluster:
        cluster.start()
        _create_stick_tables(cluster.endpoint(1))
        yield cluster


def _create_stick_tables(endpoint: str) -> None:
    """Creates the stick tables that HAProxy would have in the examples."""
    with Client(endpoint) as client:
        for name in ("app", "cluster/web"):
            table = StickTable(name, KeyType.IPV4, 4, 3_600_000, (Column(TYPES[1]),))
            client.sticks.put(table, [StickEntry(table.key("192.0.2.7"), encode_data(table, {"gpt0": 1}))])


def adapt_to_test_cluster(line: str, cluster: Cluster) -> str:
    line = re.sub(r" {2,}#.*", "", line.replace("\\\n", ""))
    line = re.sub(r"https?://[\w.-]+(?::\d+)?", cluster.nodes[1].url, line).replace(" --cacert ca.crt", "")
    return re.sub(r"/(?:etc|var/backups)/rocinante/", "", line)


def test_documents_contain_examples() -> None:
    assert EXAMPLES_BY_DOCUMENT.keys() >= {
        "access.md",
        "command.md",
        "etcd.md",
        "haproxy.md",
        "install.md",
        "operations.md",
    }
    assert sum(map(len, EXAMPLES_BY_DOCUMENT.values())) > 20


@pytest.mark.slow
@requires("curl")
@pytest.mark.parametrize("document", EXAMPLES_BY_DOCUMENT)
def test_documented_commands_succeed(
    document: str, cluster: Cluster, cli: RunCli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("ROCINANTE_CLUSTER", cluster.endpoint(1))
    environment = {**os.environ, "PYTHON": sys.executable, "PYTHONPATH": str(ROOT)}
    for line in filter(None, (SETUP_COMMANDS.get(document), *EXAMPLES_BY_DOCUMENT[document])):
        for command in adapt_to_test_cluster(line, cluster).split("; "):
            if simple := SIMPLE_COMMAND.fullmatch(command):
                result = cli(*shlex.split(simple["words"])[1:])
                assert result.status == 0, f"{command}\n{result.err}"
                if simple["file"]:
                    with Path(simple["file"]).open("ab" if simple["how"] == ">>" else "wb") as output_file:
                        output_file.write(result.out)
                continue
            process = subprocess.run(
                ["bash", "-c", SHELL_PRELUDE + command], env=environment, capture_output=True, check=False
            )
            assert process.returncode == 0, f"{command}\n{process.stderr.decode()}"
            assert b'"error"' not in process.stdout, command
