"""Stores the states and reports of sample services for the web UI tests."""

from collections.abc import Iterable, Mapping

from rocinante.backends.records import (
    AFFINITY_AGENT,
    BackendIntent,
    BalancerReport,
    digest_intents,
    encode_intent,
    encode_report,
)
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.flows import FlowRecord, session_flow
from rocinante.flows.session import StatusKind
from rocinante.formats.backends import BackendState
from tests.integration.browser.demo_node import XSS_PAYLOAD, DemoNode

UP = BackendEntry(Vote.UP)
HOUR_MS = 3_600_000
SERVICES = [f"app{number:02}" for number in range(1, 17)]


def put_records(node: DemoNode, records: list[FlowRecord], origin: str = "dc1") -> None:
    for record in records:
        record.updated_ms = record.deadline_ms = node.now_ms() + HOUR_MS  # the reports stay live
    node.put_flows(records, origin)


def put_service(
    node: DemoNode,
    name: str,
    entries: Mapping[str, BackendEntry],
    intents: Iterable[BackendIntent] = (),
    hosts: Iterable[str] = ("lb1",),
    origin: str = "dc1",
    **fields: object,
) -> None:
    """Stores the states, and for each host a report that confirms them. `fields` replace those of the reports."""
    records = list(map(encode_intent, intents))
    for instance, host in enumerate(hosts, 1):
        report = BalancerReport(instance, 1_000, dict(entries), name, AFFINITY_AGENT, host, 812)
        report = report._replace(**{"intents_digest": digest_intents(intents), "counts_connections": True} | fields)
        records += encode_report(name, StatusKind.REPORT, report, 0)
    put_records(node, records, origin)


def put_sessions(node: DemoNode, service: str, address: str, count: int) -> None:
    put_records(node, [FlowRecord(session_flow(service, str(number)), backend=address) for number in range(count)])


def list_healthy(number: int) -> dict[str, BackendEntry]:
    return {f"10.8.{number}.{host}:80": UP for host in range(1, 5)}


def put_fleet(node: DemoNode) -> None:
    """Stores 16 services with four backends each. Only the last services have problems."""
    now_ms = node.now_ms()

    def put(number: int, entry: BackendEntry, state: str = "", report: Mapping[str, object] = {}, **intent) -> None:
        name, address = SERVICES[number - 1], f"10.8.{number}.4:80"
        intents = [BackendIntent(name, address, BackendState(state), changed_ms=now_ms, **intent)] if state else []
        put_service(node, name, list_healthy(number) | {address: entry}, intents, **report)

    for number in range(1, 10):
        put(number, UP)
    put(10, UP, report={"counts_connections": False})
    put(11, UP._replace(connections=0), "disabled", deadline_ms=now_ms, cut_sessions=3)
    put(12, UP._replace(connections=0), "disabled", reason="disk failure", changed_by="ann", owner=XSS_PAYLOAD)
    put(13, UP._replace(connections=1, is_draining=True, drains_itself=True))
    put(14, UP, "draining", report={"intents_digest": 0})
    put(15, UP._replace(connections=12), "draining", reason="release 42", owner="ci-7", deadline_ms=now_ms + HOUR_MS)
    put_sessions(node, "app15", "10.8.15.4:80", 7)
    put(16, BackendEntry(Vote.DEAD, since_ms=now_ms, cause="connection refused"))
