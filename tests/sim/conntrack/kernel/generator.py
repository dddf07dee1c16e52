"""Generates random scripts for `runner.py` from a seed, in which some packets use another gateway. Performs no I/O."""

from random import Random
from typing import Final

STEP_COUNT: Final = 25
_WAIT_TIMES_S: Final = (23, 103, 403)
"""No sum of up to four waits equals a timeout, because the expiry of an entry would then be a race."""
_WAITS_MAX: Final = 4
_STATES: Final = ("SYN_SENT", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT")
_LENGTHS: Final = (0, 1, 100, 1_400, 30_000, 60_000)


def generate_script(seed: int) -> list[str]:
    """Returns the steps of the script for a seed."""
    random = Random(seed)
    choice = random.choice
    steps = [f"set {name} {choice((0, 0, 0, 1))}" for name in ("tcp_loose", "tcp_be_liberal", "acct")]
    if random.random() < 0.8:
        steps.append("listen")
    connections = ["c1", "c2", "u1"]
    opened: set[str] = set()
    uses_other_gateway = random.random() < 0.5
    while len(steps) < STEP_COUNT:
        connection, side = choice(connections), choice(("user", "server"))
        elsewhere = " elsewhere" * (uses_other_gateway and random.random() < 0.5)
        if connection not in opened:
            if connection[0] == "c" and random.random() < 0.9:
                steps.append(f"{connection} opens{elsewhere}")
            else:
                steps.append(f"u1 user sends 10{elsewhere}")
                opened.add("u1")
                continue
            opened.add(connection)
            continue
        step = _generate_step(random, connection, side, elsewhere)
        wait_count = sum(each.startswith("wait") for each in steps)
        steps.append("table" if step.startswith("wait") and wait_count == _WAITS_MAX else step)
        if random.random() < 0.1:
            uses_other_gateway = not uses_other_gateway
    return [*steps, "table", "flush"]


def _generate_step(random: Random, connection: str, side: str, elsewhere: str) -> str:
    choice, roll = random.choice, random.random()
    if roll < 0.55:
        return f"{connection} {side} sends {choice(_LENGTHS)}{elsewhere}"
    if connection[0] == "c" and roll < 0.75:
        command = choice(("closes", "closes", "closes", "resets", f"repeats {choice((2, 5))}"))
        return f"{connection} {side} {command}{elsewhere}"
    if roll < 0.85:
        state = choice(_STATES) if connection[0] == "c" else "NONE"
        return f"{choice(('install', 'change'))} {connection} {choice((20, 300, 5000))} {state} {choice((0, 0, 7))}"
    if roll < 0.90:
        return f"delete {connection}"
    return choice((f"wait {choice(_WAIT_TIMES_S)}", "table", "flush"))
