"""Reloads changed limit files without delaying rate limit decisions.

Parsing a few thousand limits takes a second, so it runs in a separate process. A thread in the agent's process would
delay the other threads while it holds the GIL, and on a busy host it could be preempted during that time. The rules are
transferred in chunks, and the event loop serves requests between them.

After a package upgrade that process would run another release, so the agent uses a thread until it is restarted."""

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
from rocinante.agents.ratelimit.rules import DomainRoot, LimitRules, RuleNode
from rocinante.errors import ConfigError

_TIME_SLICE_S: Final = 0.0005
"""Maximum time for which background work may delay decisions."""
_PAUSE_S: Final = 0.002
"""Pause after each slice of background work. The event loop has priority over normal processes, which may include the
proxy."""
_DESCRIPTORS_PER_CHUNK: Final = 50
_PROGRAM: Final = f"""
from rocinante.agents.ratelimit.thread_priority import lower_priority
lower_priority()
from {__name__} import send_rules
send_rules()
"""
_LENGTH_PREFIX_BYTES: Final = 4


def _stat_own_code() -> tuple[int, int] | None:
    """Returns a value that changes when an installer replaces or removes this module."""
    try:
        status = Path(__file__).stat()
    except OSError:
        return None
    return status.st_ino, status.st_ctime_ns


_LOADED_CODE: Final = _stat_own_code()


async def load_rules_in_background(paths: Sequence[Path]) -> LimitRules:
    """Loads the rules with the code of the running release. Raises ConfigError or AgentError."""
    if _stat_own_code() == _LOADED_CODE:
        return await load_rules_in_subprocess(paths)
    return await asyncio.get_running_loop().run_in_executor(None, load_rules, paths)


async def run_in_time_slices(work: Iterable[object]) -> None:
    """Iterates over `work` on the event loop in short time slices, pausing in between so that other work can run."""
    slice_end_s = time.perf_counter() + _TIME_SLICE_S
    for _ in work:
        if time.perf_counter() > slice_end_s:
            await asyncio.sleep(_PAUSE_S)
            slice_end_s = time.perf_counter() + _TIME_SLICE_S


async def load_rules_in_subprocess(paths: Sequence[Path]) -> LimitRules:
    """Runs `load_rules` in a subprocess and returns the rules. Raises ConfigError if a file is invalid and AgentError
    if the subprocess fails."""
    loop = asyncio.get_running_loop()
    process = await loop.run_in_executor(None, _start_loader_process, paths)
    stream = asyncio.StreamReader()
    pipe, _ = await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(stream), process.stdout)
    try:
        if problems := await _receive_chunk(stream):
            raise ConfigError(problems)
        rules = LimitRules({domain: DomainRoot() for domain in await _receive_chunk(stream)})
        parents: dict[int, RuleNode] = {}
        """Maps a depth to the most recent descriptor at that depth."""
        while chunk := await _receive_chunk(stream):
            for depth, domain, key, value, limit, value_to_metric, shares_threshold in chunk:
                node = RuleNode(limit, value_to_metric, shares_threshold)
                (parents[depth - 1] if depth > 1 else rules.domains[domain]).add_child(key, value, node)
                parents[depth] = node
                rules.count += limit is not None
            await asyncio.sleep(_PAUSE_S)
        return rules
    except asyncio.IncompleteReadError:
        raise AgentError("the subprocess that loads the limits exited prematurely") from None
    except (pickle.UnpicklingError, ImportError, AttributeError, TypeError, ValueError) as error:
        # The package was replaced while the subprocess started. The caller retries.
        raise AgentError(f"cannot decode the output of the subprocess that loads the limits: {error}") from None
    finally:
        pipe.close()
        process.kill()
        await loop.run_in_executor(None, process.wait)


def _start_loader_process(paths: Sequence[Path]) -> subprocess.Popen[bytes]:
    isolation_flag = "-I" if sys.flags.isolated else "-P"  # do not import modules from the working directory
    command = [sys.executable, isolation_flag, "-c", _PROGRAM, *map(str, paths)]
    try:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE)
    except OSError as error:
        raise AgentError(f"failed to start the subprocess that loads the limits: {error.strerror}") from None


async def _receive_chunk(stream: asyncio.StreamReader) -> Any:
    length = int.from_bytes(await stream.readexactly(_LENGTH_PREFIX_BYTES))
    return pickle.loads(await stream.readexactly(length))


# --- subprocess side


def _send_chunk(chunk: list[Any]) -> None:
    data = pickle.dumps(chunk)
    sys.stdout.buffer.write(len(data).to_bytes(_LENGTH_PREFIX_BYTES) + data)


def send_rules() -> None:
    """Loads the limit files named on the command line and writes the result to stdout: the errors, the domains, and
    then chunks of descriptors terminated by an empty chunk."""
    try:
        rules = load_rules([Path(item) for item in sys.argv[1:]])
    except ConfigError as error:
        _send_chunk(list(error.problems))
        return
    _send_chunk([])
    _send_chunk(list(rules.domains))
    rows = (
        (
            item.depth,
            item.domain,
            item.key,
            item.value,
            item.node.limit,
            item.node.value_to_metric,
            item.node.shares_threshold,
        )
        for item in rules.iter_descriptors()
    )
    while chunk := list(islice(rows, _DESCRIPTORS_PER_CHUNK)):
        _send_chunk(chunk)
    _send_chunk([])
