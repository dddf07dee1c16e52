"""Chooses the state directory of an agent that was given none, from the one that systemd provides.

All processes of a unit inherit the same `$STATE_DIRECTORY`. The first agent uses that directory itself. Each further
agent creates a subdirectory that is named after its addresses, and keeps it in whatever order the agents restart."""

import fcntl
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2s
from pathlib import Path


@contextmanager
def claim_state_directory(configured: Path | None, addresses: Iterable[str]) -> Iterator[Path | None]:
    """Yields `configured`, or else the inherited directory of the agent that listens on `addresses`, if any."""
    inherited = os.environ.get("STATE_DIRECTORY", "").partition(":")[0]
    if configured is not None or not inherited:
        yield configured
        return
    directory = Path(inherited)
    name = f"agent-{blake2s(repr(sorted(addresses)).encode(), digest_size=6).hexdigest()}"
    with ExitStack() as stack:
        with suppress(OSError):  # opening the state reports an unusable directory
            if (directory / name).is_dir() or _find_owner(directory, name, stack) != name:
                directory /= name
        yield directory


def _find_owner(directory: Path, name: str, stack: ExitStack) -> str:
    """Returns the name of the running agent that owns a directory. If there is none, `name` owns it until `stack` is
    closed."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    file = stack.enter_context((directory / "owner").open("a+", errors="replace"))
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        file.seek(0)
        return file.read()
    file.truncate(0)
    file.write(name)
    file.flush()
    return name
