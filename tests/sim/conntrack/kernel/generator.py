"""Generates random scripts for `runner.py` from a seed, in which some packets use another gateway. Performs no I/O."""

from __future__ import annotations

from random import Random
from typing import Final

STEPS: Final = 25
_WAITS: Final = (23, 103, 403)
"""No sum of up to four waits equals a timeout, because the expiry of an entry would then be a race."""
_WAITS_MAX: Final = 4
_STATES: Final = ("SYN_SENT", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT")
_LENGTHS: Final = (0, 1, 100, 1_400, 30_000, 60_000)


def drawn(seed: int) -> list[str]:
    """Returns the steps of the script for a seed."""
    random = Random(seed)
    choice = random.choice
    steps = [f"set {name} {choice((0, 0, 0, 1))}" for name in ("tcp_loose", "tcp_be_liberal", "acct")]
    if random.random() < 0.8:
        steps.append("listen")
    talks = ["c1", "c2", "u1"]
    opened: set[str] = set()
    away = random.random() < 0.5
    while len(steps) < STEPS:
        talk, side = choice(talks), choice(("user", "server"))
        elsewhere = " elsewhere" * (away and random.random() < 0.5)
        if talk not in opened:
            if talk[0] == "c" and random.random() < 0.9:
                steps.append(f"{talk} opens{elsewhere}")
            else:
                steps.append(f"u1 user sends 10{elsewhere}")
                opened.add("u1")
                continue
            opened.add(talk)
            continue
        step = _step(random, talk, side, elsewhere)
        waits = sum(each.startswith("wait") for each in steps)
        steps.append("table" if step.startswith("wait") and waits == _WAITS_MAX else step)
        if random.random() < 0.1:
            away = not away
    return [*steps, "table", "flush"]


def _step(random: Random, talk: str, side: str, elsewhere: str) -> str:
    choice, chance = random.choice, random.random()
    if chance < 0.55:
        return f"{talk} {side} sends {choice(_LENGTHS)}{elsewhere}"
    if talk[0] == "c" and chance < 0.75:
        verb = choice(("closes", "closes", "closes", "resets", f"repeats {choice((2, 5))}"))
        return f"{talk} {side} {verb}{elsewhere}"
    if chance < 0.85:
        state = choice(_STATES) if talk[0] == "c" else "NONE"
        return f"{choice(('install', 'change'))} {talk} {choice((20, 300, 5000))} {state} {choice((0, 0, 7))}"
    if chance < 0.90:
        return f"delete {talk}"
    return choice((f"wait {choice(_WAITS)}", "table", "flush"))
