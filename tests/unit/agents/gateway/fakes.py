"""A data plane on a fake kernel, and plans for it."""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from typing import Any

from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.local_balancer import get_route
from rocinante.agents.gateway.data_plane import NftablesDataPlane
from rocinante.agents.gateway.entry_filter import EntryFilter
from tests.support.conntrack_entries import entry
from tests.support.gateway_plans import FakeGateway, parse_backend, plan_service

FRONTEND = "192.0.2.1:80"
FIRST, SECOND, THIRD = (parse_backend(f"10.0.0.{number}:8000") for number in (1, 2, 3))
PLAN = {"db": plan_service("tcp", [FRONTEND], {str(SECOND): 1}, ending=[str(FIRST)])}
DEAD_PLAN = {"db": replace(PLAN["db"], ending=frozenset(), kept=frozenset({FIRST}), dead=frozenset({FIRST}))}


class FakeKernel:
    """The nftables table, the conntrack table and the sender of resets."""

    port = 7

    def __init__(self, *entries: ConntrackEntry) -> None:
        self.entries = list(entries)
        self.resets: list[ConntrackEntry] = []
        self.was_lost = False
        self.gateway = FakeGateway()
        stand_in: Any = self
        self.plane = NftablesDataPlane(self.gateway, stand_in, stand_in, stand_in)

    def update(self, _chains: object) -> bool:
        return self.was_lost

    def list_entries(self, _filters: object, **_: object) -> list[ConntrackEntry]:
        return self.entries

    def delete_matching(self, filters: Collection[EntryFilter]) -> list[ConntrackEntry]:
        self.delete(matches := [item for item in self.entries if get_route(item) in filters])
        return matches

    def delete(self, entries: Sequence[ConntrackEntry]) -> None:
        self.entries = [item for item in self.entries if item not in entries]

    def list_closes(self) -> dict[bytes, float]:
        return {}

    def is_intact(self) -> bool:
        return not self.was_lost

    def submit(self, entries: Iterable[ConntrackEntry]) -> None:
        self.resets += entries


def flow(target: object, frontend: str = FRONTEND, **fields: Any) -> ConntrackEntry:
    address, port = parse_backend(str(target))
    return entry(f"198.51.100.7:4000 > {frontend}", reply_source=address, reply_source_port=port, **fields)
