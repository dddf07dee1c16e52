"""Decides which records a leader keeps on where a service runs.

A drain waits for each datacenter and agent that may have users of the service. That knowledge must outlast a long
outage, but must not block drains for an agent that has been replaced."""

from __future__ import annotations

from collections.abc import Iterable

from rocinante.backends import constants
from rocinante.backends.index import Balancer, ServiceIndex
from rocinante.backends.records import ABSENCE_MS_MAX
from rocinante.flows import FlowRecord
from rocinante.flows.session import StatusKind, status_flow


def plan_datacenter_records(service: ServiceIndex, datacenter: str, now_ms: int) -> list[FlowRecord]:
    """Returns the records that say that a linked datacenter has the service, if they are missing or old. Its listings,
    and the reports of agents of 0.7.0, expire within minutes of an outage."""
    renewed_ms = now_ms + ABSENCE_MS_MAX - constants.DATACENTER_RECORD_RENEWAL_MS
    return [
        FlowRecord(
            status_flow(service.stored_name, StatusKind.DATACENTER, name),
            deadline_ms=now_ms + ABSENCE_MS_MAX,
            application_data=name.encode(),
        )
        for name in sorted(service.datacenters)
        if name != datacenter and service.get_datacenter_deadline_ms(name) < renewed_ms
    ]


def list_replaced_reports(service: ServiceIndex, datacenter: str) -> list[bytes]:
    """Returns the keys of the reports of stopped agents that have a successor. That has another ID if its addresses or
    the cluster's have changed. A silent agent is never replaced, because it may be running beside the new one."""
    keys = []
    for instance in sorted(service.stopped):
        stopped = service.balancers[instance]
        if stopped.datacenter == datacenter and any(_succeeds(item, stopped) for item in service.balancers.values()):
            keys += service.list_report_keys(instance)
    return keys


def _succeeds(new: Balancer, old: Balancer) -> bool:
    is_same_place = (new.report.host, new.report.kind, new.datacenter) == (
        old.report.host,
        old.report.kind,
        old.datacenter,
    )
    return is_same_place and new.report.started_ms >= old.report.stopped_ms and new is not old


def list_forgettable(service: ServiceIndex, place: str, down_datacenters: Iterable[str]) -> dict[str, list[bytes]]:
    """Returns the keys to delete when a host or datacenter has been retired, under a description of each thing that
    they record. What is still live stays."""
    place = place.lower()
    found = {
        str(balancer): service.list_report_keys(instance)
        for instance, balancer in sorted(service.balancers.items())
        if place in (balancer.report.host.lower(), balancer.datacenter.lower())
        and (balancer.report.stopped_ms or not balancer.is_live)
    }
    for name in down_datacenters:
        if name.lower() == place and service.get_datacenter_deadline_ms(name):
            found[f"datacenter {name}"] = [status_flow(service.stored_name, StatusKind.DATACENTER, name).key()]
    return found
