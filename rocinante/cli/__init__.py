"""The `rocinante` command-line interface. Subcommands are grouped into modules by topic and imported on demand.

This module runs first in every process. `rocinante node` reloads its configuration on SIGHUP, but the signal would
terminate the process until the handler is installed. SIGHUP is therefore blocked here, before slow imports or a long
log replay, and unblocked once the handler exists. Other subcommands exit on SIGHUP, as expected when a terminal
closes."""

import signal
import sys

__all__ = ["PROGRAM", "RELOADABLE_COMMANDS", "STARTS_WITH_SIGHUP_BLOCKED", "unblock_sighup"]

PROGRAM = "rocinante"
RELOADABLE_COMMANDS = frozenset({"node", "pod"})
"""Subcommands that start with SIGHUP blocked and unblock it after installing their reload handler."""


def unblock_sighup() -> None:
    """Unblocks SIGHUP. A pending signal is delivered immediately."""
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})


STARTS_WITH_SIGHUP_BLOCKED = not RELOADABLE_COMMANDS.isdisjoint(sys.argv[1:])
if STARTS_WITH_SIGHUP_BLOCKED:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
