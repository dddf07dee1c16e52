"""Reloads changed limit files without delaying rate limit decisions.

Parsing a few thousand limits takes a second, so it runs in a separate process. A thread in the agent's process would
delay the other threads while it holds the GIL, and on a busy host it could be preempted during that time. The rules are
transferred in chunks, and the event loop serves requests between them."""

from __future__ import annotations

import asyncio
import pickle
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, Final

from rocinante.agents.errors import AgentError
from rocinante.agents.ratelimit.config import load_rules
from rocinante.agents.ratelimit.rules import Domain, LimitRules, RuleNode
from rocinante.errors import ConfigError

_PIECE_S: Final = 0.0005
"""Maximum time for which background work may delay decisions."""
_PAUSE_S: Final = 0.002
"""Pause after each slice of background work. The event loop has priority over normal processes, which may include the
proxy."""
_PIECE_DESCRIPTORS: Final = 50
_PROGRAM: Final = f"""
from rocinante.agents.ratelimit.priority import lower_priority
lower_priority()
from {__name__} import send_rules
send_rules()
"""
_LENGTH_BYTES: Final = 4


async def in_pieces(work: Iterable[object]) -> None:
    """Iterates over `work` on the event loop in short time slices, pausing in between so that other work can run."""
    until_s = time.perf_counter() + _PIECE_S
    for _ in work:
        if time.perf_counter() > until_s:
            await asyncio.sleep(_PAUSE_S)
            until_s = time.perf_counter() + _PIECE_S


async def load_rules_aside(paths: Sequence[Path]) -> LimitRules:
    """Runs `load_rules` in a subprocess and returns the rules. Raises ConfigError if a file is invalid and AgentError
    if the subprocess fails."""
    loop = asyncio.get_running_loop()
    process = await loop.run_in_executor(None, _start, paths)
    stream = asyncio.StreamReader()
    pipe, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stream), process.stdout)
    try:
        if problems := await _received(stream):
            raise ConfigError(problems)
        rules = LimitRules({domain: Domain() for domain in await _received(stream)})
        above: dict[int, RuleNode] = {}
        """Maps a depth to the most recent descriptor at that depth."""
        while piece := await _received(stream):
            for depth, domain, key, value, limit, shows_value, shares in piece:
                node = RuleNode(limit, shows_value, shares)
                (above[depth - 1] if depth > 1 else rules.domains[domain]).put(key, value, node)
                above[depth] = node
                rules.count += limit is not None
            await asyncio.sleep(_PAUSE_S)
        return rules
    except asyncio.IncompleteReadError:
        raise AgentError("the subprocess that loads the limits exited prematurely") from None
    finally:
        pipe.close()
        process.kill()
        await loop.run_in_executor(None, process.wait)


def _start(paths: Sequence[Path]) -> subprocess.Popen[bytes]:
    path = "-I" if sys.flags.isolated else "-P"  # do not import modules from the working directory
    command = [sys.executable, path, "-c", _PROGRAM, *map(str, paths)]
    try:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    except OSError as error:
        raise AgentError(f"failed to start the subprocess that loads the limits: {error.strerror}") from None


async def _received(stream: asyncio.StreamReader) -> Any:
    length = int.from_bytes(await stream.readexactly(_LENGTH_BYTES))
    return pickle.loads(await stream.readexactly(length))


# --- subprocess side


def _send(piece: list[Any]) -> None:
    data = pickle.dumps(piece)
    sys.stdout.buffer.write(len(data).to_bytes(_LENGTH_BYTES) + data)


def send_rules() -> None:
    """Loads the limit files named on the command line and writes the result to stdout: the errors, the domains, and
    then chunks of descriptors terminated by an empty chunk."""
    try:
        rules = load_rules([Path(each) for each in sys.argv[1:]])
    except ConfigError as error:
        _send(list(error.problems))
        return
    _send([])
    _send(list(rules.domains))
    waiting = (
        (each.depth, each.domain, each.key, each.value, each.node.limit, each.node.shows_value, each.node.shares)
        for each in rules.descriptors()
    )
    while piece := list(islice(waiting, _PIECE_DESCRIPTORS)):
        _send(piece)
    _send([])
