"""Pure functions that classify what the cluster has for a flow."""

from rocinante.client.affinity.assignment import ChangeCause, FlowAssignment
from rocinante.client.affinity.clock import ClusterTimeEstimate
from rocinante.client.affinity.events import On
from rocinante.client.affinity.lifetimes import DEADLINE_TOLERANCE_S
from rocinante.client.affinity.states import Confirmed, Moving, Releasing, State
from rocinante.client.affinity.stored import StoredAssignment


def classify_record(state: State, stored: StoredAssignment, clock: ClusterTimeEstimate) -> On:
    """Returns SAME, NEWER or OLDER."""
    if stored.backend == state.backend:
        return On.SAME
    if isinstance(state, Moving) and stored.backend in state.failed:
        return On.NEWER if state.has_returned and _is_later(stored, state, clock) else On.OLDER
    return On.OLDER if stored.updated_ms < state.known_ms else On.NEWER


def classify_absence(cause: ChangeCause, *, is_past_deadline: bool, has_mirror: bool) -> On:
    """Returns DELETED, EXPIRED or VANISHED."""
    if cause is ChangeCause.DELETION or (cause is ChangeCause.GAP and not is_past_deadline):
        return On.DELETED
    # Without a mirror, the stream reports every deletion but no expiry.
    return On.EXPIRED if cause is ChangeCause.EXPIRY or is_past_deadline or not has_mirror else On.VANISHED


def is_outdated(
    assignment: FlowAssignment, stored: StoredAssignment | None, index: int, now_s: float, *, has_mirror: bool
) -> bool:
    """Returns whether to discard the result of a read or a renewal.

    It can come from a restored cluster before the stream has noticed the restore. It must not erase what this process
    will have to write back, so an earlier decision counts only once the stream has reported a later change."""
    state = assignment.state
    if (notice := assignment.notice) is not None:
        is_covered = notice.cause is ChangeCause.UNSPECIFIED and notice.log_index <= assignment.index
        is_own_write = is_covered and isinstance(state, Confirmed) and not has_mirror
        if not is_own_write:
            return index < max(assignment.index, notice.log_index)
    is_earlier = stored is not None and stored.updated_ms < state.known_ms and stored.backend != state.backend
    return index < assignment.index or (is_earlier and now_s < assignment.expires_s)


def is_held(assignment: FlowAssignment, stored: StoredAssignment, now_s: float) -> bool:
    """Returns whether a record that a read has found is certain to be one for which this process has sent a write. The
    stream may omit the deletion of any other record (`holder.py`)."""
    state = assignment.state
    return (
        isinstance(state, Confirmed)
        and assignment.notice is None
        and now_s < assignment.expires_s - DEADLINE_TOLERANCE_S  # another process may have written it back
        and (state.known_ms, state.origin) == (stored.updated_ms, stored.origin)
    )


def is_ended_by(release: Releasing, stored: StoredAssignment, clock: ClusterTimeEstimate) -> bool:
    """Returns whether a delayed release applies to a record. It spares other backends and later sessions."""
    return (not release.backends or stored.backend in release.backends) and not _is_later(stored, release, clock)


def _is_later(stored: StoredAssignment, decision: Moving | Releasing, clock: ClusterTimeEstimate) -> bool:
    decided_ms = 0 if decision.decided_s is None else clock.to_cluster_ms(decision.decided_s)
    return stored.updated_ms > max(decided_ms, decision.known_ms)
