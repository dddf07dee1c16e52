"""The checks that run after each round. Each returns a list of violation messages."""

import re
from collections.abc import Callable, Iterable
from typing import Final

from tests.faults.cluster import NetworkCluster
from tests.faults.history import (
    RecordedCall,
    check_flow_reads,
    check_linearizability,
    check_revision_order,
    check_unexpected_errors,
)
from tests.faults.registry import Fault, FaultContext
from tests.support.cluster import ClusterFailure

RECOVERY_TIMEOUT_S: Final = 60.0
"""Time allowed for a healed cluster to recover. Only a failing round waits this long."""
DIGEST_TIMEOUT_S: Final = 60.0
RSS_MIB_MAX: Final = 400.0
"""Memory limit per node. A node holds a few thousand keys and flows in these rounds, and Python and gRPC use 75 MiB."""
_ERROR_LINE: Final = re.compile(r"^\S+ \S+ (?:ERROR|CRITICAL)\b|^Traceback|^\w*Error: |FATAL", re.MULTILINE)
REPORTED_MAX: Final = 3


def wait_cluster_recovered(cluster: NetworkCluster, timeout_s: float = RECOVERY_TIMEOUT_S) -> None:
    """Waits until every node is running, ready and connected to all peers, and all agree on one leader. Raises
    ClusterFailure on timeout."""

    def is_recovered() -> bool:
        statuses = cluster.statuses()
        if set(statuses) != set(cluster.nodes):
            return False
        leaders = {str(status["leader"]) for status in statuses.values()}
        roles = [status["role"] for status in statuses.values()]
        return (
            len(leaders) == 1
            and roles.count("leader") == 1
            and "not_ready" not in roles
            and _is_fully_connected(cluster, statuses)
        )

    cluster.wait_until(is_recovered, "all members are running, ready and connected, and agree on one leader", timeout_s)


def _is_fully_connected(cluster: NetworkCluster, statuses: dict[int, dict[str, object]]) -> bool:
    for status in statuses.values():
        peers = status["peers"]
        assert isinstance(peers, list)
        if len(peers) != len(cluster.nodes) - 1 or not all(peer["connected"] for peer in peers):
            return False
    return True


def check_history(history: list[RecordedCall]) -> list[str]:
    """Returns the consistency violations in the client history."""
    checks: tuple[Callable[[list[RecordedCall]], list[str]], ...] = (
        check_linearizability,
        check_revision_order,
        check_flow_reads,
        check_unexpected_errors,
    )
    problems = [problem for check in checks for problem in check(history)]
    if not any(call.outcome == "ok" for call in history):
        problems.append("no call was acknowledged")
    return problems


def check_cluster(cluster: NetworkCluster) -> list[str]:
    """Returns the violations in the node processes after the load has stopped: crashes, diverged state and excessive
    memory use."""
    problems = [f"node{number} exited unexpectedly" for number in cluster.crashed_nodes()]
    try:
        cluster.wait_equal_digests(DIGEST_TIMEOUT_S)
    except ClusterFailure as failure:
        problems.append(str(failure).splitlines()[0])
    for number in cluster.running():
        rss_mib = cluster.rss_mib(number)
        if rss_mib > RSS_MIB_MAX:
            problems.append(f"node{number} uses {rss_mib:.0f} MiB of memory; the limit is {RSS_MIB_MAX:.0f} MiB")
    return problems


def check_logs(fault: Fault, ctx: FaultContext) -> list[str]:
    """Returns the violations in the node logs: missing expected lines, forbidden lines, and errors that the fault does
    not explain."""
    logs = {number: ctx.cluster.log_since_mark(number) for number in ctx.cluster.nodes}
    problems = [line for pattern in fault.expects for line in pattern.check_expected(logs, ctx.faulted)]
    problems += [line for pattern in fault.forbids for line in pattern.check_forbidden(logs, ctx.faulted)]
    for number, text in logs.items():
        errors = [
            line for line in text.splitlines() if _ERROR_LINE.search(line) and not _is_tolerated(line, fault.tolerates)
        ]
        problems += [f"node{number} logged: {line[:300]}" for line in errors[:REPORTED_MAX]]
    return problems


def check_fault_took_effect(ctx: FaultContext) -> list[str]:
    """Returns a violation if the fault never took effect, because the round then proves nothing."""
    return ["the fault never took effect"] if ctx.hits == 0 else []


def _is_tolerated(line: str, patterns: Iterable[str]) -> bool:
    return any(re.search(pattern, line) for pattern in patterns)
