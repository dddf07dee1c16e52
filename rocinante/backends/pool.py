"""The state machine of a service's backends.

**A stored session moves only if an operator asked for that, or most live observers saw its backend fail. Silence, an
expiry, a partial response and the agent's own delay are not evidence.** docs/internals/backend-status.md has the rules.

Each backend has one `BackendRecord`, with two states that change independently:

    membership   LISTED -> MISSING                  a DNS response omits it
                 LISTED, MISSING -> GUEST           it leaves the file, or DNS for a minute
                 LISTED, MISSING -> RETIRING        the same with `removal: drain`, or while the agent was stopped
                 RETIRING -> GUEST                  it is agreed down, or a TTL has passed since that restart
                 GUEST -> forgotten                 its listing has been deleted, or it is outside the `networks`
                 RETIRING, GUEST -> forgotten       its sessions have expired
                 any -> LISTED                      the file or DNS has it

    health       UNCHECKED -> UP                    a check passes
                 UNCHECKED, UP, RISING -> FAILING   a check fails
                 FAILING -> DEAD                    `fall` checks fail, or a connection attempt for a proxy
                 DEAD -> FAILING                    another backend is the first to recover from a common failure
                 FAILING, DEAD -> RISING -> UP      `rise` checks pass

A backend that responds with the `drainStatus` passes its check, and *drains itself*.

`policy.py` and `balancing.py` choose among the backends, and `report.py` describes them to the cluster."""

import logging
import math
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from enum import Enum, auto
from types import MappingProxyType
from typing import NamedTuple

from rocinante.backends import constants
from rocinante.backends.backend_record import BackendRecord, CheckOutcome, CheckResult, Failure, Health, Membership
from rocinante.backends.other_sites import OtherSites
from rocinante.backends.records import parse_address_keys
from rocinante.backends.settings import TCP_CHECK, BackendConfig, BackendName, HealthCheckConfig, Removal, ServiceConfig
from rocinante.backends.verdicts import ServiceVerdict
from rocinante.backends.view import NO_FAILURE, ServiceView
from rocinante.backends.votes import BackendVerdict
from rocinante.flows import Backend
from rocinante.formats.backends import BackendState

log = logging.getLogger(__name__)


class DiscoveredBackends(NamedTuple):
    listed: Mapping[Backend, BackendConfig]
    """Each address with its entry in the file."""
    resolved_hosts: Container[str] = ()
    """The names for which DNS has just responded."""
    new_hosts: Container[str] = ()
    """The names that were not in the file before."""


class Instant(NamedTuple):
    monotonic_s: float
    wall_ms: int
    """Only shown to operators."""


class CheckKind(Enum):
    """Why a backend was checked, which decides what a failure means."""

    REGULAR = auto()
    """It counts toward `fall`."""
    REQUESTED = auto()
    """Another observer has reported a failure. It counts toward neither `fall` nor `rise`."""
    FIRST = auto()
    """A request is waiting for a new guest. It counts like `fall` failures."""
    CONNECTION = auto()
    """A proxy could not connect, or is about to. It counts like `fall` failures, but a success proves no health."""
    SKIPPED = auto()
    """The service has no check, so the backend is assumed to pass. That is no response to another observer."""


class Decision(Enum):
    """What happens to a request of a stored session."""

    KEEP = auto()
    MOVE = auto()
    UNDECIDED = auto()
    """The backend is dead here, but the other observers have not agreed. The session stays unless they do."""
    SUBSTITUTE = auto()
    """The observers that could tell are unreachable. The request goes to another backend, and the record stays."""


class BackendPool:
    """The backends of one service. Every change to a record goes through this class."""

    def __init__(self, config: ServiceConfig, *, can_use_standbys: bool = True) -> None:
        self.config = config
        self._records: dict[Backend, BackendRecord] = {}
        self.records: Mapping[Backend, BackendRecord] = MappingProxyType(self._records)
        self.listed: Sequence[BackendRecord] = ()
        """The backends in the file or in DNS. It is replaced whenever they or their weights may have changed."""
        self.states: Mapping[Backend, BackendState] = {}
        """The operator's states other than `enabled`, also of backends that are not in the pool."""
        self.verdicts: Mapping[Backend, BackendVerdict] = {}
        """The verdicts on all backends whose failure some observer reports."""
        self.self_drained: Container[Backend] = frozenset()
        """The backends that drain themselves according to the current verdict."""
        self.is_connected = False
        """Whether the verdicts are current."""
        self.is_partitioned = False
        """Whether the last verdict says that another datacenter's observers are unreachable."""
        self.ca_digest = ""
        """Identifies the CA with which the checks verify certificates, if they do."""
        self._is_alone = False
        self._withdrawn: dict[Backend, BackendConfig | None] = {}
        self.withdrawn: Mapping[Backend, BackendConfig | None] = MappingProxyType(self._withdrawn)
        """The backends whose listings must still be deleted, each with its former entry."""
        self._standbys: Container[Backend] = ()
        self._can_use_standbys = can_use_standbys
        self.other_sites = OtherSites()
        """Known only to a director."""
        self._awaited_until_s: dict[Backend, float] = {}

    @classmethod
    def from_view(cls, view: ServiceView, listed: Iterable[str], checked: BackendPool | None = None) -> BackendPool:
        """Returns a pool that takes each backend's health from the verdict, unless `checked` has a result for it."""
        pool = cls(ServiceConfig("", ()))
        verdict = view.verdict if view.is_current else ServiceVerdict()
        memberships = dict.fromkeys(listed, Membership.LISTED)
        for address in (*view.states, *verdict.backends):
            memberships.setdefault(address, Membership.GUEST)
        for backend, membership in parse_address_keys(memberships).items():
            record = pool._add_record(backend, membership, 0.0)
            record.config = None if record.is_guest else BackendConfig(backend)
            record.verdict = view.get_current_verdict(record.address)
            record.is_flapping = record.address in verdict.flapping
            record.drains_itself = record.address in verdict.self_drained
            record.health = Health.DEAD if record.verdict.is_down else Health.UP
            if record.verdict.is_down:
                record.failure = Failure(CheckOutcome.UNKNOWN, "", 0.0, 0, -math.inf, False, dead_since_s=0.0)
        pool.apply_states(parse_address_keys(view.states))
        if checked is not None:
            pool._records |= {key: item for key, item in checked.records.items() if item.health is not Health.UNCHECKED}
            pool.is_connected, pool._is_alone = checked.is_connected, checked._is_alone
            pool.self_drained = checked.self_drained
        return pool

    @property
    def _check(self) -> HealthCheckConfig:
        return self.config.check or TCP_CHECK

    def __contains__(self, backend: Backend) -> bool:
        return backend in self._records

    def list_records(self, *memberships: Membership) -> list[BackendRecord]:
        return [record for record in self._records.values() if record.membership in memberships]

    def list_own(self) -> list[BackendRecord]:
        """Returns the backends that are not guests."""
        return [record for record in self._records.values() if not record.is_guest]

    @property
    def is_steady(self) -> bool:
        """Whether all backends are listed, healthy and in service, so that neither time nor a passed check has any
        effect on the plan or the report."""
        if self.states or self.verdicts or self._awaited_until_s:
            return False
        return all(
            record.membership is Membership.LISTED
            and record.health is Health.UP
            and not (record.is_flapping or record.is_newly_enabled or record.drains_itself)
            for record in self._records.values()
        )

    # --- stored sessions

    def admit_request(self, backend: Backend) -> bool:
        """Returns whether a stored session may go to its backend without `decide`, and notes the use."""
        if (record := self._records.get(backend)) is None:
            return False
        record.is_used = True
        if record.state is BackendState.DISABLED:
            return False
        if record.health is Health.UNCHECKED:
            return not record.is_guest
        return record.health is not Health.DEAD

    def record_use(self, backend: Backend) -> None:
        """Keeps a backend that has left the file in the pool, as a request does. Call it for anything else that keeps
        a session alive, such as an open connection."""
        if backend in self._records:
            self._records[backend].is_used = True

    def decide(self, backend: Backend, now_s: float, *, reaches_observers: bool) -> Decision:
        """Decides on the sessions of a backend. One that is not in the pool must have been looked up first."""
        if (record := self._records.get(backend)) is None or record.state is BackendState.DISABLED:
            return Decision.MOVE
        failure = record.failure
        if failure is None or record.health is not Health.DEAD or failure.holds_sessions(now_s):
            return Decision.KEEP
        if self._is_alone or record.verdict.moves_sessions:
            return Decision.MOVE
        if reaches_observers:
            return Decision.KEEP if record.verdict.is_down else Decision.UNDECIDED
        return Decision.SUBSTITUTE if now_s - failure.dead_since_s >= constants.SUBSTITUTE_AFTER_S else Decision.KEEP

    def may_serve_elsewhere(self, backend: Backend | None) -> bool:
        """Returns whether a backend that seems dead or unknown may still serve its users in another datacenter."""
        return self.is_partitioned and (backend is None or self.is_foreign(backend))

    def is_foreign(self, backend: Backend) -> bool:
        """Returns whether only other hosts can list a backend, and it is not disabled."""
        is_own = backend in self._records and not self._records[backend].is_guest
        return not is_own and self.states.get(backend) is not BackendState.DISABLED

    def await_session(self, backend: Backend, until_s: float) -> None:
        """Keeps a drain from completing while a client that was sent to the backend can still store a session. That
        holds also after a restart, when a guest is not in the pool."""
        self._awaited_until_s[backend] = max(until_s, self._awaited_until_s.get(backend, until_s))

    def list_awaited(self, now_s: float) -> list[Backend]:
        return [backend for backend, until_s in self._awaited_until_s.items() if now_s < until_s]

    # --- membership

    def restore(self, members: Mapping[Backend, BackendConfig], up: Container[Backend], now_s: float) -> None:
        """Adds the backends of the previous process. `configure` then applies what has changed since.

        One that has left the file keeps its sessions for a TTL, because a starting agent cannot tell whether a program
        is still writing the file."""
        for backend, config in members.items():
            record = self._add_record(backend, Membership.LISTED, now_s)
            record.config = config
            record.kept_until_s = now_s + self.config.ttl_s
            if backend in up:
                record.health = Health.UP

    def configure(self, config: ServiceConfig, found: DiscoveredBackends, now_s: float) -> None:
        """Applies the file, and the addresses of its names."""
        self.config = config
        for record in self.list_own():
            if record.backend in found.listed:
                continue
            if record.membership is not Membership.RETIRING and (source := self._find_name(record, found.new_hosts)):
                name, record.config = source
                self._record_dns_absence(record, now_s, has_response=name.host in found.resolved_hosts)
            else:
                self._remove(record, now_s)
        for backend, item in found.listed.items():
            record = self._records.get(backend) or self._add_record(backend, Membership.LISTED, now_s)
            self._set_membership(record, Membership.LISTED, now_s)
            if record.may_be_replaced:
                self._forget_history(record)
            record.config = item
            record.kept_until_s = -math.inf
            self._withdrawn.pop(backend, None)
        for guest in self.list_records(Membership.GUEST):
            if not config.allows_guest(guest.backend):
                self._records.pop(guest.backend).is_removed = True
        self.listed = self.list_records(Membership.LISTED)

    def forget(self, backend: Backend) -> None:
        """Drops a backend and its health at once. It is for a balancer that stores no listings."""
        del self._records[backend]

    def _forget_history(self, record: BackendRecord) -> None:
        """Treats a reused address like a new one. A current failure stays until a check passes, because the sessions of
        the previous process must still move, and a partial DNS response must not restart `moveAfter`."""
        record.may_be_replaced = False
        record.failures_s = ()
        record.is_flapping = False
        if record.failure is not None:
            record.failure.skips_rise = True
        elif record.health is Health.RISING:
            record.health = Health.UP

    def _find_name(self, record: BackendRecord, new_hosts: Container[str]) -> tuple[BackendName, BackendConfig] | None:
        """Returns the name in the file that may still have a backend's address: its own, or one that has just replaced
        its entry."""
        for item in self.config.backends:
            if not isinstance(name := item.address, BackendName) or name.port != record.backend.port:
                continue
            if name.host in new_hosts or (record.config and record.config.address == name):
                return name, item
        return None

    def _record_dns_absence(self, record: BackendRecord, now_s: float, *, has_response: bool) -> None:
        """Removes an address after a minute of responses without it. Neither a pause of the agent nor a series of
        reloads shortens that, because both the time and the number of responses count."""
        self._set_membership(record, Membership.MISSING, now_s)
        record.kept_until_s = -math.inf
        record.absences = record.absences + 1 if has_response else 0
        record.absent_since_s = min(record.absent_since_s, now_s) if has_response else math.inf
        has_enough_responses = record.absences > constants.DNS_ABSENCE_S / constants.RESOLVE_INTERVAL_S
        if has_enough_responses and now_s - record.absent_since_s >= constants.DNS_ABSENCE_S:
            self._remove(record, now_s)

    def _remove(self, record: BackendRecord, now_s: float) -> None:
        if self.config.removal is Removal.DRAIN or now_s < record.kept_until_s:
            self._set_membership(record, Membership.RETIRING, now_s)
        else:
            self._withdraw(record, now_s)

    def _withdraw(self, record: BackendRecord, now_s: float) -> None:
        """Gives up a backend's listing. It becomes a guest, because other hosts may still list it."""
        self._set_membership(record, Membership.GUEST, now_s)
        self._withdrawn[record.backend] = record.config
        record.is_listing_renewed = True
        record.config = None

    def confirm_withdrawals(self, backends: Iterable[Backend]) -> None:
        for backend in backends:
            self._withdrawn.pop(backend, None)

    def record_listing(self, backend: Backend, now_s: float, *, exists: bool, renews: bool = True) -> None:
        """Records whether any host lists a backend. The listing of a guest in use cannot expire (`is_in_use`)."""
        if (record := self._records.get(backend)) is None:
            is_allowed = exists and self.config.allows_guest(backend)
            if is_allowed and len(self.list_records(Membership.GUEST)) < constants.BACKENDS_MAX:
                self._add_record(backend, Membership.GUEST, now_s)
        elif record.is_guest:
            record.absences = 0 if exists else record.absences + 1
            record.is_listing_renewed = renews and (exists or record.is_listing_renewed)
            if record.absences >= constants.UNLISTED_AFTER_CHECKS:
                record.is_removed = record.is_listing_renewed
                del self._records[backend]

    @property
    def uses_standbys(self) -> bool:
        """Whether new sessions may go to the backends of other hosts. A director can use only those in its file."""
        return self.config.has_failover and self._can_use_standbys

    def set_standbys(self, standbys: Container[Backend]) -> None:
        self._standbys = standbys
        for backend, record in self._records.items():
            record.is_standby = backend in standbys

    def is_in_use(self, record: BackendRecord, now_s: float) -> bool:
        """Returns whether this host may have a session on a backend, in which case it must renew the listing."""
        is_recent = now_s - record.used_s < constants.UNUSED_TTLS_MAX * self.config.ttl_s
        return record.is_used or is_recent or now_s < self._awaited_until_s.get(record.backend, -math.inf)

    def advance(self, now_s: float) -> None:
        """Makes the changes that need only time, or a verdict. Call it about once a second."""
        self._awaited_until_s = {backend: self._awaited_until_s[backend] for backend in self.list_awaited(now_s)}
        for record in list(self._records.values()):
            if record.is_used:
                record.is_used = False
                record.used_s = now_s
            if record.is_flapping and not record.failure and now_s - record.recovered_s >= constants.STABLE_AFTER_S:
                record.is_flapping = False
                record.failures_s = ()
                log.warning("backend %s of %s is stable again", record.backend, self.config.name)
            is_leaving = record.membership in (Membership.MISSING, Membership.RETIRING)
            if is_leaving and record.failure and self._is_agreed_dead(record, now_s):
                self._withdraw(record, now_s)
            is_kept = record.membership in (Membership.LISTED, Membership.MISSING)
            is_kept |= record.is_guest and record.is_standby
            if not (is_kept or self.is_in_use(record, now_s)):
                del self._records[record.backend]  # its listing expires, unless another host still uses it

    def _is_agreed_dead(self, record: BackendRecord, now_s: float) -> bool:
        """A host that reaches no backend must not remove one, because the fault may be its own."""
        is_moved = self.decide(record.backend, now_s, reaches_observers=True) is Decision.MOVE
        is_dead = is_moved and record.state is not BackendState.DISABLED
        return is_dead and any(other.health is Health.UP for other in self._records.values())

    def _add_record(self, backend: Backend, membership: Membership, now_s: float) -> BackendRecord:
        record = self._records[backend] = BackendRecord(backend, str(backend), membership, used_s=now_s)
        record.state = self.states.get(backend, BackendState.ENABLED)
        record.verdict = self.verdicts.get(backend, NO_FAILURE) if self.is_connected else NO_FAILURE
        record.is_standby = backend in self._standbys
        return record

    def _set_membership(self, record: BackendRecord, membership: Membership, now_s: float) -> None:
        if record.membership is not membership:
            record.membership = membership
            record.may_be_replaced |= membership in (Membership.RETIRING, Membership.GUEST)
            record.absences = 0
            record.absent_since_s = math.inf
            record.used_s = now_s

    # --- the operator and the other observers

    def apply_states(self, states: Mapping[Backend, BackendState]) -> None:
        self.states = states
        for backend, record in self._records.items():
            was_enabled = record.state is BackendState.ENABLED
            record.state = states.get(backend, BackendState.ENABLED)
            record.is_newly_enabled |= record.state is BackendState.ENABLED and not was_enabled

    def list_unverified(self) -> list[Backend]:
        """Returns the backends that are up only according to a check from before they were enabled."""
        if self.config.check is None:
            return []
        return [item.backend for item in self._list_enabled() if item.is_newly_enabled and item.health is Health.UP]

    def follow_verdict(self, view: ServiceView, instance: int) -> list[Backend]:
        """Applies a view's verdict at the observer `instance`. Returns the backends to check now."""
        if not view.is_current:
            self.record_disconnection()
            return []
        verdict = view.verdict
        is_alone, is_partitioned = verdict.sole_observer == instance, verdict.is_partitioned
        due = self.apply_verdicts(
            parse_address_keys(verdict.backends), is_alone=is_alone, is_partitioned=is_partitioned
        )
        return due + self.apply_self_drains(parse_address_keys(dict.fromkeys(verdict.self_drained)))

    def apply_verdicts(
        self, verdicts: Mapping[Backend, BackendVerdict], *, is_alone: bool, is_partitioned: bool = False
    ) -> list[Backend]:
        """Applies current verdicts. Returns the backends to check now, because another observer's result is new."""
        requested = []
        for backend, record in self._records.items():
            verdict = verdicts.get(backend)
            if verdict is None:
                record.has_responded = False
            elif record.failure is None and (backend not in self.verdicts or verdict != record.verdict):
                requested.append(backend)
            record.verdict = verdict or NO_FAILURE
            if record.failure and record.failure.has_unknown_start and record.verdict.moves_sessions:
                record.failure.end_late_holds()
        self.verdicts = verdicts
        self.is_connected = True
        self._is_alone = is_alone
        self.is_partitioned = is_partitioned
        return requested

    def apply_self_drains(self, backends: Container[Backend]) -> list[Backend]:
        """Applies the verdict's backends that drain themselves. Returns the backends to check now, because this host's
        own result differs from the new one."""
        changed = [backend for backend in self._records if (backend in backends) != (backend in self.self_drained)]
        self.self_drained = backends
        if not self._check.drain_statuses:
            return []
        return [backend for backend in changed if self._records[backend].drains_itself != (backend in backends)]

    def is_self_drained(self, record: BackendRecord) -> bool:
        """Returns whether this host or a checker has seen the `drainStatus`. It needs no majority, because the backend
        itself has said so, and no session moves."""
        return record.drains_itself or record.backend in self.self_drained

    def record_disconnection(self) -> None:
        self.is_connected = False
        self.self_drained = frozenset()

    # --- health

    def record_ca(self, digest: str) -> None:
        self.ca_digest = digest

    def needs_check(self, record: BackendRecord) -> bool:
        """Returns whether a backend must be checked even in a round that this host may leave to its group's checkers.
        That is so until its own result is settled, and they would notice a change."""
        if record.health is Health.UP:
            return record.verdict.is_down or record.drains_itself != (record.backend in self.self_drained)
        return not (record.health is Health.DEAD and record.verdict.is_down and record.verdict.is_watched)

    def record_checks(self, results: Mapping[Backend, CheckResult], kind: CheckKind, now: Instant) -> None:
        """Records checks that ran together. No request sees a part of them, so a fault of this host fails all."""
        waiting = [record for record in self._list_enabled() if record.health is not Health.UNCHECKED]
        was_all_down = not any(record.health is Health.UP for record in waiting)
        for backend, result in results.items():
            if (record := self._records.get(backend)) is None:
                continue
            record.is_newly_enabled &= kind is CheckKind.CONNECTION
            if result.is_failure:
                self._record_failure(record, result, kind, now)
            elif result.is_pass and kind is not CheckKind.CONNECTION:
                self._record_self_drain(record, drains_itself=result.outcome is CheckOutcome.DRAINING)
                record.has_responded |= kind is not CheckKind.SKIPPED and backend in self.verdicts
                if kind is not CheckKind.REQUESTED:
                    self._record_pass(record, now.monotonic_s)
        if was_all_down and any(record.health is Health.UP for record in waiting):
            self._begin_recovery(now.monotonic_s)
        else:
            self._detect_common_failure(now.monotonic_s)
            self._hold_while_rising(now.monotonic_s)

    def _record_self_drain(self, record: BackendRecord, *, drains_itself: bool) -> None:
        if drains_itself != record.drains_itself:
            event = "drains itself" if drains_itself else "no longer drains itself"
            log.warning("backend %s of %s %s", record.backend, self.config.name, event)
        record.drains_itself = drains_itself

    def _record_pass(self, record: BackendRecord, now_s: float) -> None:
        if record.failure is not None:
            record.passes = self._check.rise if record.failure.skips_rise else 0
            record.failure = None
            record.health = Health.RISING
            record.recovered_s = now_s
            if not self.is_connected:  # the verdict was on the failure that has just ended
                record.verdict = NO_FAILURE
        record.passes += 1
        if record.health is Health.RISING:
            if record.passes < self._check.rise:
                return
            log.warning("backend %s of %s passes its check again", record.backend, self.config.name)
        record.health = Health.UP

    def _record_failure(self, record: BackendRecord, result: CheckResult, kind: CheckKind, now: Instant) -> None:
        now_s = now.monotonic_s
        if (failure := record.failure) is None:
            failure = record.failure = self._begin_failure(record, result, now)
            record.health = Health.FAILING
        record.passes = 0
        record.has_responded = False
        if record.membership is not Membership.LISTED and result.outcome is not CheckOutcome.UNHEALTHY:
            record.may_be_replaced = True
        if result.outcome is not failure.outcome:  # as when a backend has restarted with a broken release
            failure.cause = result.cause
        failure.outcome = result.outcome
        failure.has_accepted |= result.outcome is CheckOutcome.UNHEALTHY
        is_silent = result.outcome is CheckOutcome.UNREACHABLE
        failure.silent_since_s = min(failure.silent_since_s, now_s) if is_silent else math.inf
        failure.checks += kind is CheckKind.REGULAR
        is_dead = kind in (CheckKind.FIRST, CheckKind.CONNECTION) or failure.checks >= self._check.fall
        if is_dead and record.health is Health.FAILING:
            record.health = Health.DEAD
            record.drains_itself = False
            failure.dead_since_s = now_s

    def _begin_failure(self, record: BackendRecord, result: CheckResult, now: Instant) -> Failure:
        now_s = now.monotonic_s
        if record.health is not Health.RISING:
            log.warning("backend %s of %s failed its check: %s", record.backend, self.config.name, result.cause)
        may_be_enabled = record.state is BackendState.ENABLED or not self.is_connected
        if may_be_enabled and not record.drains_itself:  # restarts during a drain are intended
            recent = (time_s for time_s in record.failures_s if now_s - time_s <= constants.FLAPPING_WINDOW_S)
            record.failures_s = (*recent, now_s)[-constants.FLAPPING_FAILURES :]
        if len(record.failures_s) == constants.FLAPPING_FAILURES and not record.is_flapping:
            record.is_flapping = True
            log.warning("backend %s of %s is flapping, so new sessions avoid it", record.backend, self.config.name)
        is_first = record.health is Health.UNCHECKED
        failure = Failure(result.outcome, result.cause, now_s, now.wall_ms, now_s + self.config.move_after_s, is_first)
        failure.busy_until_s = now_s + constants.RECOVERY_WAIT_S
        if is_first and record.verdict.moves_sessions:
            failure.end_late_holds()
        return failure

    def _list_enabled(self, membership: Membership = Membership.LISTED) -> list[BackendRecord]:
        """Omits the backends that are drained or leaving, because they take no sessions however healthy they are."""
        return [record for record in self.list_records(membership) if record.state is BackendState.ENABLED]

    def _detect_common_failure(self, now_s: float) -> None:
        """Marks the failures that probably share a cause, such as a database or this host's network."""
        enabled = self._list_enabled()
        if enabled and all(record.failure for record in enabled):
            for failure in _select_recent(_list_failures(self._records.values()), now_s):
                failure.is_common = True

    def _begin_recovery(self, now_s: float) -> None:
        """Gives the other backends time to follow the first one that is up again. It would otherwise get all their
        sessions, on the evidence of checks that ran before the common cause ended."""
        for record in self._records.values():
            if (failure := record.failure) is not None and failure.is_common:
                record.health = Health.FAILING
                failure.checks = 0
                failure.dead_since_s = math.inf
                failure.recovery_until_s = now_s + constants.RECOVERY_WAIT_S

    def _hold_while_rising(self, now_s: float) -> None:
        """Covers the time until `_begin_recovery`. A balancer without checks takes a rising backend for a healthy one,
        and would move all sessions to it."""
        healths = {record.health for record in self._list_enabled() + self._list_enabled(Membership.GUEST)}
        if Health.RISING in healths and Health.UP not in healths:
            for failure in _list_failures(self._records.values()):
                if failure.is_common:
                    failure.recovery_until_s = now_s + constants.RECOVERY_WAIT_S

    def check_invariants(self) -> None:
        """Raises AssertionError if a record is inconsistent. Tests and simulations call it."""
        for backend, record in self._records.items():
            failure = record.failure
            assert record.backend == backend, record
            assert (record.config is None) == record.is_guest, record
            assert (failure is not None) == (record.health in (Health.FAILING, Health.DEAD)), record
            assert (record.health is Health.DEAD) == (failure is not None and failure.dead_since_s < math.inf), record
            assert record.state is self.states.get(backend, BackendState.ENABLED), record
            assert record.is_guest or backend not in self._withdrawn, record


def _list_failures(records: Iterable[BackendRecord]) -> list[Failure]:
    return [record.failure for record in records if record.failure is not None]


def _select_recent(failures: Collection[Failure], now_s: float) -> list[Failure]:
    """A backend that was dead long before the others failed has a cause of its own."""
    return [failure for failure in failures if now_s - failure.since_s <= constants.RECOVERY_WAIT_S]
