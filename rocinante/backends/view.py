"""Condenses the status records of one service into what a balancer acts on.

The verdict comes from the leader of the balancer's datacenter. If there is none, because the nodes are older than
cluster version 8, the balancer counts the observers' votes itself.

A *disruption* is an outage of the cluster, or a loss of its records. The other observers then need time to reconnect
and to write their votes again, and until then the first one to return would look like a majority. For example, a wiped
cluster returns at 100 s, and the only vote in it says that a backend is dead. The view calls that backend down from
106 s on, or at once if it was down before."""

import math
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from rocinante.backends import constants
from rocinante.backends.evacuation.records import MoveRecord, decode_move_record
from rocinante.backends.records import (
    decode_enable_marker,
    decode_intent,
    decode_report,
    digest_intents,
    merge_report_parts,
)
from rocinante.backends.verdicts import ServiceVerdict, decode_verdict
from rocinante.backends.votes import (
    RECONNECT_WAIT_MS,
    RESPONSE_WAIT_MS,
    BackendVerdict,
    VoteCounter,
    tally_ballots,
)
from rocinante.flows.session import StatusKind
from rocinante.formats.backends import BackendState

NO_FAILURE: Final = BackendVerdict()


class ServiceView(NamedTuple):
    """What a balancer knows about a service. Backends are given as IP:PORT."""

    is_loaded: bool = False
    is_current: bool = False
    """False while the cluster is unreachable. The other fields then keep their last values."""
    states: Mapping[str, BackendState] = frozendict()
    """The backends that are not enabled."""
    intents_digest: int = 0
    verdict: ServiceVerdict = ServiceVerdict()
    disruptions: int = 0
    """Grows whenever the cluster may have lost this balancer's records."""
    enabled_ms: Mapping[str, int] = frozendict()
    """The time at which each backend that has an enable marker was enabled."""
    move_records: tuple[MoveRecord, ...] = ()
    datacenter: str = ""

    def get_current_verdict(self, address: str) -> BackendVerdict:
        """Returns the verdict on a backend. Without the cluster, none counts as down, because it may have recovered."""
        return self.verdict.backends.get(address, NO_FAILURE) if self.is_current else NO_FAILURE


class StatusRecord(NamedTuple):
    kind: int
    updated_ms: int
    data: bytes
    is_remote: bool = False
    """Whether another datacenter has written it."""


class StatusRecords(NamedTuple):
    """The newest record of each key, as one datacenter has them."""

    by_key: Mapping[bytes, StatusRecord]
    datacenter: str
    has_votes: bool
    """Whether the votes were requested. Otherwise their absence means nothing."""

    def select(self, kind: StatusKind) -> Iterable[StatusRecord]:
        return (record for record in self.by_key.values() if record.kind == kind)

    def find_data(self, key: bytes) -> bytes | None:
        return record.data if (record := self.by_key.get(key)) else None


class ViewBuilder:
    """Keeps `view` current. `instance` identifies the balancer's own votes."""

    def __init__(self, service: str, instance: int) -> None:
        self._service = service
        self._instance = instance
        self.view = ServiceView()
        self.needs_votes = False
        """Whether the datacenter has no verdict."""
        self.is_quiet = False
        """Whether an observer without votes cannot change the view."""
        self.due_s = math.inf
        """The time at which the view can change without a new record."""
        self._encoded_intents: list[bytes] | None = None
        """The records of the view's states. There can be thousands, and they change more rarely than the verdict."""
        self._counter = VoteCounter()
        self._disrupted_s = -math.inf
        self._has_own_votes = False
        self._newest_vote = 0, 0.0
        """The latest update time of any votes, and when it was first seen. Ages thus need no synchronized clock."""

    def record_loss(self, now_s: float) -> None:
        """Records a disruption that ends now."""
        if self.view.is_loaded:
            self._disrupted_s = now_s
            self._counter.resume(now_s)
            self.view = self.view._replace(disruptions=self.view.disruptions + 1)

    def begin_update(self) -> None:
        """Discards the predictions of the last update. Call it before the records are read, so that no change that
        arrives meanwhile is skipped."""
        self.due_s = math.inf
        self.is_quiet = False

    def update(self, records: StatusRecords, now_s: float, *, is_current: bool = True) -> None:
        """Applies the records. Unless they are current, the verdict stays, because responses may be missing."""
        self.begin_update()
        verdict = self._find_verdict(records, now_s) if is_current else self.view.verdict
        view = self.view._replace(is_loaded=True, is_current=is_current, verdict=verdict, datacenter=records.datacenter)
        if (encoded := [record.data for record in records.select(StatusKind.INTENT)]) != self._encoded_intents:
            self._encoded_intents = encoded
            intents = list(filter(None, map(decode_intent, encoded)))
            view = view._replace(
                states={intent.address: intent.state for intent in intents},
                intents_digest=digest_intents(intents),
                enabled_ms={
                    marker.address: marker.changed_ms for marker in map(decode_enable_marker, encoded) if marker
                },
                move_records=tuple(filter(None, map(decode_move_record, encoded))),
            )
        self.view = view

    def _find_verdict(self, records: StatusRecords, now_s: float) -> ServiceVerdict:
        verdict = decode_verdict(self._service, records.datacenter, records.find_data)
        if not self.view.is_current or (verdict is None and not self.needs_votes):
            self.record_loss(now_s)
        self.needs_votes = verdict is None
        if verdict is None:
            verdict = self._count_votes(records, now_s) if records.has_votes else self.view.verdict
        else:
            self._has_own_votes = False
        settled_s = self._disrupted_s + (verdict.response_wait_ms + RECONNECT_WAIT_MS) / 1000
        if now_s >= settled_s:
            return verdict
        self.due_s = min(self.due_s, settled_s)
        return _limit_to_previous(verdict, self.view.verdict)

    def _count_votes(self, records: StatusRecords, now_s: float) -> ServiceVerdict:
        decoded = [(record, decode_report(record.data)) for record in records.select(StatusKind.VOTES)]
        parts = [(record.updated_ms, part) for record, part in decoded if part and part.check_timeout_ms]
        remote = {part.instance for record, part in decoded if part and record.is_remote}
        observers = merge_report_parts(parts)
        if self._has_own_votes and self._instance not in observers:
            self.record_loss(now_s)
        self._has_own_votes = self._instance in observers
        if (newest_ms := max((updated_ms for updated_ms, _ in parts), default=0)) != self._newest_vote[0]:
            self._newest_vote = newest_ms, now_s
        now_ms = newest_ms + 1000 * (now_s - self._newest_vote[1])
        live = [report for updated_ms, report in observers.values() if now_ms < updated_ms + report.silent_after_ms]
        local = [report.entries for report in live if report.instance not in remote]
        ballots = tally_ballots(local, (report.entries for report in live if report.instance in remote))
        self_drained = frozenset(
            key for report in live for key, entry in report.entries.items() if entry.announces_self_drain
        )
        wait_ms = RESPONSE_WAIT_MS + max((part.check_timeout_ms for _, part in parts), default=0)
        backends = self._counter.count(ballots, len(observers), wait_ms, now_s, local_observers=len(local))
        if backends or self_drained:  # a voter may fall silent
            self.due_s = min(self._counter.due_s, now_s + constants.BACKEND_VOTES_RECHECK_S)
        self.is_quiet = not (backends or self_drained) and self._has_own_votes and len(observers) > 1
        is_alone = observers.keys() <= {self._instance}
        return ServiceVerdict(backends, {}, wait_ms, self._instance if is_alone else 0, self_drained)


def _limit_to_previous(verdict: ServiceVerdict, previous: ServiceVerdict) -> ServiceVerdict:
    """Returns the verdict without the conclusions that its predecessor did not have. The end of a drain is one."""

    def limit(new: BackendVerdict, old: BackendVerdict) -> BackendVerdict:
        is_down = new.is_down and old.is_down
        return new._replace(is_down=is_down, holds_sessions=is_down and (new.holds_sessions or old.holds_sessions))

    return verdict._replace(
        backends={
            address: limit(new, previous.backends.get(address, NO_FAILURE)) for address, new in verdict.backends.items()
        },
        sole_observer=verdict.sole_observer if verdict.sole_observer == previous.sole_observer else 0,
        self_drained=verdict.self_drained | previous.self_drained,
    )
