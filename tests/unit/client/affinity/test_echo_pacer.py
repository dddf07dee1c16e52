from __future__ import annotations

import pytest

from rocinante.client.affinity.echo_pacer import EchoPacer
from rocinante.client.constants import AFFINITY_ECHO_PAUSE_S, AFFINITY_ECHO_RESPONSES_MIN


def receive(pacer: EchoPacer, now_s: float, foreign: int = 0) -> float:
    pacer.record_changes(5 + foreign, 5)
    return pacer.finish_response(now_s)


@pytest.mark.parametrize(("now_s", "foreign"), [(0.0, 1), (1.0, 0)], ids=["foreign change", "idle"])
def test_pauses_begin_after_run_of_echoes_and_end_at_once(now_s: float, foreign: int) -> None:
    pacer = EchoPacer()
    assert not any(receive(pacer, 0.0) for _ in range(AFFINITY_ECHO_RESPONSES_MIN))
    assert receive(pacer, 0.0) == AFFINITY_ECHO_PAUSE_S
    assert (receive(pacer, now_s, foreign), receive(pacer, now_s)) == (0, 0)
