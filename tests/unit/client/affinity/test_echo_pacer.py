from __future__ import annotations

from rocinante.client.affinity.echo_pacer import EchoPacer
from rocinante.client.constants import AFFINITY_ECHO_PAUSE_S, AFFINITY_ECHO_RESPONSES_MIN


def receive(pacer: EchoPacer, now_s: float, foreign: int = 0) -> float:
    pacer.record_changes(5 + foreign, 5)
    return pacer.finish_response(now_s)


def test_pacer_pauses_only_for_busy_sole_writer() -> None:
    pacer = EchoPacer()
    assert not any(receive(pacer, 0.0) for _ in range(AFFINITY_ECHO_RESPONSES_MIN - 1))
    assert receive(pacer, 0.0) == AFFINITY_ECHO_PAUSE_S
    assert (receive(pacer, 1.0), receive(pacer, 1.0)) == (0, AFFINITY_ECHO_PAUSE_S)
    assert (receive(pacer, 1.0, foreign=1), receive(pacer, 1.0)) == (0, 0)
