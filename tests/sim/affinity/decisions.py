"""The decisions about one client's backend, and the rules by which one overrides another.

A decision is a claim, a move or a release. It overrides:

1. the decisions that it *replaces*, such as the assignment that a move has left;
2. every earlier decision, however late that is written, if a cluster confirmed it at once. A release spares a guess
   that is used after it, which counts as a new session;
3. a *guess* (a decision made without the cluster), if it is a confirmed assignment that the guess's site must have had
   before it accepted the guess.

If no rule applies to two decisions, either may win."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from tests.sim.affinity.fleet import Balancer
from tests.sim.affinity.site import ServingSite

CLOCK_ERROR_S: Final = 0.3
"""Decisions that are closer together have no order. Each node's clock is off by up to 0.1 s."""
Party = Balancer | ServingSite


class Holding(NamedTuple):
    since_s: float
    until_s: float
    """When the holder's copy expires."""


@dataclass(eq=False)
class Decision:
    backend: str | None
    """None for a release."""
    balancer: Balancer
    decided_s: float
    replaces: list[Decision]
    holders: dict[Party, Holding] = field(default_factory=dict)
    """The parties that must have this decision, or another one that it does not override."""
    stored_s: dict[ServingSite, float] = field(default_factory=dict)
    """The sites whose lookups return this assignment, and since when."""
    is_confirmed_at_once: bool = False
    is_confirmed: bool = False
    is_stored_unlinked: bool = False
    """Whether a site first stored it while a link was not live."""
    is_queued: bool = False
    """Whether the decision cannot have left its load balancer yet."""
    may_be_logged: bool = False
    """Whether a leader without a quorum may have appended it. The site then commits it when it returns."""
    yields_to: list[Decision] = field(default_factory=list)
    """The assignments that override this guess by rule 3."""
    guessed_until_s: float = -math.inf
    """The last use of this assignment before it was confirmed. A use after a release starts a new session."""
    has_expired: bool = False
    """Whether the record may have expired at a site, which leaves room for any other assignment."""
    is_undone: bool = False
    """Whether a loss of data may have undone this release."""
    retired_s: float = math.inf
    """When all parties had agreed on another decision. From then on, only an older disk has this one."""

    def __str__(self) -> str:
        return f"{self.backend or 'release'} ({self.balancer.name} at {self.decided_s:.1f})"

    def find_replaced(self, *, includes_revived: bool = False) -> set[Decision]:
        """Returns the decisions that this one overrides by rule 1, directly or through others."""
        replaced = {self}
        pending = [self]
        while pending:
            decision = pending.pop()
            if includes_revived or not decision.is_undone:
                pending += [other for other in decision.replaces if other not in replaced]
                replaced.update(decision.replaces)
        return replaced - {self}

    def may_repeat_after(self, claim: Decision) -> bool:
        """Returns whether another load balancer's claim can lose to the record that this release deletes again."""
        return self.is_undone and not claim.is_confirmed and claim.balancer is not self.balancer

    def outranks(self, other: Decision) -> bool:
        """Returns whether this decision overrides another one by rule 2 or 3."""
        if self.backend is None:
            return self.is_confirmed_at_once and not self.may_admit(other)
        is_later = self.is_confirmed_at_once and self.decided_s > other.decided_s + CLOCK_ERROR_S
        return is_later or self in other.yields_to

    def may_admit(self, other: Decision) -> bool:
        """Returns whether a delayed write of another decision can succeed after this release."""
        return self.is_undone or max(other.decided_s, other.guessed_until_s) + CLOCK_ERROR_S >= self.decided_s

    def may_outrank(self, other: Decision) -> bool:
        """Like `outranks`, but also true if the clocks decide the order, or if the other decision is a guess that did
        not know of this one, and that another site stored without its link. That site backdates the guess, so it can
        lose although it is stored."""
        is_simultaneous = abs(self.decided_s - other.decided_s) <= CLOCK_ERROR_S
        is_remote_guess = not other.is_confirmed_at_once and other.balancer.site is not self.balancer.site
        is_unaware = is_remote_guess and self not in other.find_replaced(includes_revived=True)
        is_backdated = is_unaware and other.is_stored_unlinked
        return self.outranks(other) or (self.is_confirmed_at_once and (is_simultaneous or is_backdated))


def select_permitted(candidates: Iterable[Decision], known: list[Decision]) -> list[Decision]:
    """Returns the candidates that a load balancer may follow if it has the `known` decisions."""
    permitted = list(candidates)
    for decision in known:
        replaced = {other for other in decision.find_replaced() if not other.may_repeat_after(decision)}
        permitted = [
            other
            for other in permitted
            if (other.backend and decision.has_expired)
            or not (other in replaced or (other.backend is None and decision.outranks(other)))
        ]
    releases = [other for other in permitted if other.backend is None]
    stored = {decision for decision in known if not decision.has_expired}
    return [
        other
        for other in permitted
        if other.backend is None
        or any(release.may_admit(other) for release in releases)
        or not any(decision.outranks(other) for decision in stored)
    ]
