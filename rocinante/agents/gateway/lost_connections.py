"""Recreates the entry of a TCP connection that a takeover has lost. Performs no I/O of its own, and takes the time as
an argument.

The newest connections of a gateway that loses power have no copy. Without a return address, such an entry consists only
of the client, the frontend and the backend, and the samples of the stray segments (stalls.py) reveal them:

- A backend's segment names the client and the backend. This is the only evidence if the client waits for data.
- A client's segment names the frontend. The backend is the one that the hash selects, unless the backends have changed
  since the connection began. The others are then tried in the order of the hash, one for each retransmission.

The new entry is a *guess* until the backend responds through it. **A guess has no authority**, because the true entry
may be alive at another gateway:

- It is not replicated (agents/conntrack/new_flows.py), and a copy replaces it.
- A wrong backend responds with a reset. The kernel then deletes the entry, and the rules drop the reset (ruleset.py).
  A connection that no backend has is reset only when it has stalled.

A translated source is never guessed. The backend would identify the connection by its port alone, so a client could
receive the data of another one."""

from collections import OrderedDict, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from rocinante.agents.conntrack.constants import UNACKNOWLEDGED_TIMEOUT_S
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.layout import ESTABLISHED, SEEN_REPLY, TCP
from rocinante.agents.gateway.buckets import rank_backends
from rocinante.agents.gateway.client_hash import find_bucket
from rocinante.agents.gateway.constants import STALL_RETENTION_S
from rocinante.agents.gateway.ruleset import get_destination, list_destinations
from rocinante.agents.gateway.stalls import decode_sample
from rocinante.backends import settings
from rocinante.backends.flow_planner import Plan, ServicePlan
from rocinante.backends.settings import Frontend
from rocinante.flows import Backend

GUESSES_PER_ROUND_MAX: Final = 500
"""It limits the entries that a flood of forged segments creates. Further connections wait for the next round."""
_UNANSWERED_SEGMENTS: Final = 2
"""Number of segments after which a silent backend counts as wrong. Its firewall may drop what it does not know."""
_ATTEMPT_RETENTION_S: Final = STALL_RETENTION_S + UNACKNOWLEDGED_TIMEOUT_S
"""It outlasts a guess that waits for a segment, and then gets the kernel's timeout."""

_Frontends = Mapping[Backend, tuple[ServicePlan, Frontend]]


class ConntrackTable(Protocol):
    def look_up(self, entries: Sequence[ConntrackEntry]) -> Mapping[int, ConntrackEntry]: ...

    def change_entries(self, deleted: Sequence[ConntrackEntry], created: Sequence[ConntrackEntry]) -> None: ...


class _Connection(NamedTuple):
    """The client's end of a connection, and the frontend's."""

    client: Backend
    frontend: Backend

    def to_entry(self, backend: Backend) -> ConntrackEntry:
        client, frontend = self
        return ConntrackEntry(
            *(client.address, frontend.address, client.port, frontend.port),
            *(backend.address, client.address, backend.port, client.port),
            protocol=TCP,
            timeout_s=STALL_RETENTION_S,  # it must last until the next retransmission
            tcp_state=ESTABLISHED,
        )


class _Attempts(NamedTuple):
    guesses: int
    last_s: float


class ConnectionRecovery:
    def __init__(self, gateway: Gateway, table: ConntrackTable) -> None:
        self._gateway = gateway
        self._table = table
        self._attempts = OrderedDict[_Connection, _Attempts]()
        """Ordered by the time of the last guess."""
        self._previous_samples: frozenset[bytes] = frozenset()

    def is_guess(self, entry: ConntrackEntry) -> bool:
        return not entry.status & SEEN_REPLY and _Connection(*_list_ends(entry)) in self._attempts

    def run_round(self, plan: Plan, samples: Sequence[bytes], now_s: float) -> None:
        self._forget_old_attempts(now_s)
        previous, self._previous_samples = self._previous_samples, frozenset(samples)
        if not samples or self._gateway.is_taking_over:  # the copies and the cuts come first
            return
        frontends = self._list_served_frontends(plan)
        ends = [_list_ends(decode_sample(sample)) for sample in samples]
        # The rules remove the sample of a backend's segment a moment later if the firewall forwards it, as it may on a
        # direct connection with an asymmetric route.
        dropped = [pair for pair, sample in zip(ends, samples, strict=True) if sample in previous]
        known_backends = self._identify_backends(dropped, frontends)
        from_clients = (_Connection(*pair) for pair in ends if pair[1] in frontends)
        strays = list(dict.fromkeys([*known_backends, *from_clients]))
        entries = self._table.look_up([connection.to_entry(connection.frontend) for connection in strays])
        deleted: list[ConntrackEntry] = []
        created: list[ConntrackEntry] = []
        for index, connection in enumerate(strays):
            entry, backend = entries.get(index), known_backends.get(connection)
            if entry is not None and not self._is_wrong_guess(entry, backend):
                continue
            backend = backend or self._guess_backend(connection, *frontends[connection.frontend])
            if backend is None or self._gateway.was_cut(connection.to_entry(backend)):
                continue
            self._count_attempt(connection, now_s)
            if entry is not None:
                deleted.append(entry)
            created.append(connection.to_entry(backend))
            if len(created) == GUESSES_PER_ROUND_MAX:
                break
        self._table.change_entries(deleted, created)

    def _list_served_frontends(self, plan: Plan) -> _Frontends:
        return {
            frontend.address: (service, frontend)
            for service in plan.values()
            for frontend in service.config.frontends
            if frontend.protocol is settings.Protocol.TCP and self._gateway.carries_traffic(frontend.address.address)
        }

    def _identify_backends(
        self, segments: Iterable[tuple[Backend, Backend]], frontends: _Frontends
    ) -> dict[_Connection, Backend]:
        """Returns the backend of each connection that has a backend's segment, given as its source and destination.
        If a backend has several frontends, only a segment of the client shows the right one."""
        by_backend: dict[Backend, list[Backend]] = defaultdict(list)
        for address, (service, frontend) in frontends.items():
            for backend in list_destinations((*service.targets, *service.kept), frontend):
                by_backend[backend].append(address)
        backends = {}
        for backend, client in segments:
            candidates = [_Connection(client, frontend) for frontend in by_backend.get(backend, ())]
            if len(candidates) > 1:
                candidates = [connection for connection in candidates if connection in self._attempts]
            if len(candidates) == 1:
                backends[candidates[0]] = backend
        return backends

    def _is_wrong_guess(self, entry: ConntrackEntry, known_backend: Backend | None) -> bool:
        if not self.is_guess(entry):
            return False
        if known_backend is not None:
            return known_backend != Backend(entry.reply_source, entry.reply_source_port)
        return entry.packets_original >= _UNANSWERED_SEGMENTS

    def _guess_backend(self, connection: _Connection, service: ServicePlan, frontend: Frontend) -> Backend | None:
        """Returns the next backend to try. The first is the one that a new connection would get."""
        client = connection.client
        targets = service.select_targets(frontend)
        kept = {backend: 1 for backend in service.kept if len(backend.address) == len(client.address)}
        ranking = rank_backends(targets | kept, find_bucket(client, service.config.balance))
        if not ranking:
            return None
        first = next((backend for backend in ranking if backend in targets), ranking[0])
        ranking.sort(key=lambda backend: backend != first)
        guesses = self._attempts[connection].guesses if connection in self._attempts else 0
        return get_destination(ranking[guesses % len(ranking)], frontend)

    def _count_attempt(self, connection: _Connection, now_s: float) -> None:
        previous = self._attempts.pop(connection, _Attempts(0, now_s))
        self._attempts[connection] = _Attempts(previous.guesses + 1, now_s)

    def _forget_old_attempts(self, now_s: float) -> None:
        attempts = self._attempts
        while attempts and next(iter(attempts.values())).last_s <= now_s - _ATTEMPT_RETENTION_S:
            attempts.popitem(last=False)


def _list_ends(entry: ConntrackEntry) -> tuple[Backend, Backend]:
    return Backend(entry.source, entry.source_port), Backend(entry.destination, entry.destination_port)
