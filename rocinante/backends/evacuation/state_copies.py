"""Keeps the stored state of a place equal in all services that have a balancer there.

A balancer follows only its own services. One that joins an evacuated datacenter with other services, or whose service
was renamed, therefore needs a copy of the state."""

from collections.abc import Iterator

from rocinante.backends.evacuation.records import MoveRecord, RecordRole, encode_move_record, names_host
from rocinante.backends.index import ServiceIndex, StatusIndex
from rocinante.backends.records import CONNTRACK_AGENT, IPVS_AGENT
from rocinante.flows import FlowRecord


def plan_state_copies(index: StatusIndex) -> list[FlowRecord]:
    """Returns the records that a leader must write."""
    states = (record for service in index.services.values() for record in _list_states(service))
    newest = {record.name: record for record in sorted(states, key=lambda record: record.move.updated_ms)}
    return [
        encode_move_record(service.stored_name, record)
        for record in newest.values()
        for _, service in sorted(index.services.items())
        if _needs_copy(service, record)
    ]


def _list_states(service: ServiceIndex) -> Iterator[MoveRecord]:
    return (record for record in service.move_records.values() if record.role is RecordRole.STATE)


def _needs_copy(service: ServiceIndex, newest: MoveRecord) -> bool:
    own = next((record for record in _list_states(service) if record.name == newest.name), None)
    if own is not None:
        return own.move.updated_ms < newest.move.updated_ms and (own.is_evacuation or newest.is_evacuation)
    # A host that was switched off during the return, and has other services now, still waits for that.
    return any(
        names_host(newest.name, item.report.host, item.datacenter)
        for item in service.balancers.values()
        if item.report.kind in (CONNTRACK_AGENT, IPVS_AGENT)
        if newest.is_evacuation or item.report.readiness.is_evacuated
    )
