"""Decides whether a balancer may end a flow at other balancers. Performs no I/O.

**A copy has no authority.** Only a balancer that carries a flow, or an operator's command, can end or move it
elsewhere. docs/internals/agents.md#who-can-end-a-flow has the consequences for each kind of balancer."""

from __future__ import annotations

from typing import Final, NamedTuple

NO_PACKET: Final = 0
"""The time of the last packet at a balancer that is not known to have forwarded any."""
PACKET_TIME_TOLERANCE_MS: Final = 1_000
"""Two balancers that each forward one direction of a flow see their last packets within this time."""


class TrafficEvidence(NamedTuple):
    """What shows that the packets of one flow pass through a balancer."""

    last_packet_ms: int = NO_PACKET
    """The cluster time of the last packet that it has forwarded."""
    holds_address: bool = False
    """Whether it holds the virtual address to which the packets are sent, even if none has arrived yet."""
    is_withdrawn: bool = False
    """Whether the network sends the traffic to other balancers."""


def carries_flow(evidence: TrafficEvidence, rival_packet_ms: int = NO_PACKET) -> bool:
    """Returns whether a balancer carries a flow. `rival_packet_ms` is the time of its last known packet at any other
    balancer."""
    if evidence.is_withdrawn or rival_packet_ms > evidence.last_packet_ms + PACKET_TIME_TOLERANCE_MS:
        return False
    return evidence.holds_address or evidence.last_packet_ms != NO_PACKET
