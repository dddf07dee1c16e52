"""Judges a move between balancers that only count their traffic, such as directors.

Counts cannot show that a connection continues, because a client that reconnects sends as many packets. They show that
the traffic arrives at the target, and whether anything responds to it."""

import math
from collections.abc import Collection, Iterable
from statistics import fmean
from typing import Final

from rocinante.backends.evacuation.findings import (
    BASELINE_S,
    SILENCE_S,
    STALL_S,
    Finding,
    Leg,
    Obstacle,
    Rates,
    Verdict,
)
from rocinante.backends.evacuation.measurements import Participant

_MISSING_SHARE_MAX: Final = 0.5
"""Share of the source's traffic that may be missing at the target. More gives no verification, but is no fault."""


def judge_rates(participants: Collection[Participant], leg: Leg, now_s: float) -> Finding:
    """Every balancer has reported its traffic up to `now_s`."""
    targets = [item for item in participants if item.is_inside == leg.is_return]
    sources = [item for item in participants if item.is_inside != leg.is_return]
    baseline = leg.start_s - BASELINE_S, leg.start_s
    moved, before = _add_rates(sources, *baseline), _add_rates(participants, *baseline)
    recent = now_s - STALL_S, now_s  # a later window of the source would lack its counterpart at the target
    arriving, after = _add_rates(targets, *recent), _add_rates(participants, *recent)
    if not moved.requests:
        return Finding(Verdict.IDLE, rates=arriving)
    if now_s - STALL_S < leg.start_s:
        return Finding(Verdict.SILENT, rates=arriving)
    if moved.responses and arriving.requests and not after.responses:
        return Finding(Verdict.BROKEN, Obstacle.BEHIND_BALANCER, rates=arriving)
    if _is_comparable(before, after, moved):
        return Finding(Verdict.CONFIRMED if arriving.requests else Verdict.UNCONFIRMED, rates=arriving)
    has_stopped = now_s - SILENCE_S > leg.start_s and not arriving.requests
    obstacle = Obstacle.TOWARD_CLIENTS if arriving.requests else Obstacle.BEFORE_BALANCER
    return Finding(Verdict.STOPPED if has_stopped else Verdict.SILENT, obstacle, rates=arriving)


def has_recovered(participants: Collection[Participant], leg: Leg, undone_s: float) -> bool:
    """Returns whether the traffic is back at the source since the leg was undone."""
    sources = [item for item in participants if item.is_inside != leg.is_return]
    before = _add_rates(sources, leg.start_s - BASELINE_S, leg.start_s)
    measured_s = min((item.measured_s for item in sources), default=undone_s)
    return _is_comparable(before, _add_rates(sources, max(undone_s, measured_s - STALL_S)), before)


def _is_comparable(before: Rates, after: Rates, moved: Rates) -> bool:
    has_requests = before.requests - after.requests <= _MISSING_SHARE_MAX * moved.requests
    return has_requests and (
        not moved.responses or before.responses - after.responses <= _MISSING_SHARE_MAX * moved.responses
    )


def _add_rates(participants: Iterable[Participant], start_s: float, end_s: float = math.inf) -> Rates:
    """Adds the balancers' averages of the windows that ended between two times."""
    requests = responses = 0.0
    are_packets = False
    for participant in participants:
        are_packets |= participant.is_director
        if windows := [item.window for item in participant.windows if start_s < item.time_s <= end_s]:
            sampling = 1 if participant.is_director else windows[0].sampling
            requests += sampling * fmean(item.requests for item in windows)
            responses += sampling * fmean(item.responses for item in windows)
    return Rates(requests, responses, are_packets)
