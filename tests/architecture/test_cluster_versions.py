"""Checks that old cluster versions are only replayed (`rocinante/server/node/consensus/cluster_version.py`)."""

import ast

import pytest

from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION, OLDEST_SERVED_VERSION, ClusterVersion
from tests.architecture.source import package_sources

pytestmark = pytest.mark.slow

REPLAY_FLAGS = {
    name
    for name in ClusterVersion._fields
    if name != "number" and getattr(FIRST_CLUSTER_VERSION, name) != getattr(OLDEST_SERVED_VERSION, name)
}
"""The fields that are the same in every served version, and differ only during a replay."""


def is_replay_flag(node: ast.AST) -> bool:
    """Returns whether a node reads a replay flag. The state machine's `log_epochs` is the history itself."""
    if not isinstance(node, ast.Attribute) or node.attr not in REPLAY_FLAGS:
        return False
    return node.attr != "log_epochs" or not ast.unparse(node.value).endswith("state")


def test_server_reads_no_replay_flag() -> None:
    uses = [
        f"{source.relative_path}:{getattr(node, 'lineno', 0)}: {ast.unparse(node)}"
        for source in package_sources()
        if source.package == "server"
        for node in ast.walk(source.tree)
        if is_replay_flag(node)
    ]
    assert not uses
