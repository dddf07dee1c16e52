"""Entry point of the `rocinante` command and of `python -m rocinante`.

A short command spends most of its time on imports, and uses only a part of what its modules import. Its imports are
therefore lazy by default. Nodes and agents need the opposite (preload.py), so they keep Python's normal mode."""

import atexit
import os
import sys
from contextlib import suppress

from rocinante.gc_tuning import short_process
lazy from rocinante.cli.main import main as run_command

_LONG_RUNNING_COMMANDS = frozenset({"agent", "bench", "dev", "node", "pod"})
_LAZY_IMPORTERS = sys.stdlib_module_names | {"google", "ngh2", "rocinante", "typer", "yaml"}
"""The packages that work with lazy imports. Others may depend on an import's side effects."""


def _may_import_lazily(importer: str | None, _imported: str, _names: tuple[str, ...] | None) -> bool:
    if importer is None:
        return False
    # A generated module imports the messages that it refers to only to register them.
    return importer.partition(".")[0] in _LAZY_IMPORTERS and not importer.endswith("_pb2")


def _run_short_command() -> None:
    """Runs a command with lazy imports, and spares its process from freeing every module and object at the end."""
    sys.set_lazy_imports_filter(_may_import_lazily)
    sys.set_lazy_imports("all")
    status: object = None

    @atexit.register  # the first handler to be registered is the last to run
    def exit_without_teardown() -> None:
        with suppress(OSError, ValueError):  # Python's own exit reports output that cannot be written
            sys.stdout.flush()
            sys.stderr.flush()
            if isinstance(status, int):
                os._exit(status)

    try:
        run_command()
    except SystemExit as system_exit:
        status = system_exit.code
        raise


def main() -> None:
    """Runs the command line and exits with its status."""
    # The arguments are not parsed yet. One that only resembles such a command merely makes the start slower.
    if _LONG_RUNNING_COMMANDS.isdisjoint(sys.argv[1:]):
        with short_process():  # also covers the import of the command line
            _run_short_command()
    else:
        run_command()


if __name__ == "__main__":
    main()
