"""Maintains the gateway's nftables table, and detects changes by others.

The `nft` program writes the rules, and the elements of the maps are written over netlink. These are separate
transactions. So that no new connection meets an empty map, an existing table keeps its maps, each is refilled in one
transaction, and a new one is filled before a rule uses it."""

import errno
import logging
import os
import select
import shutil
import subprocess
import time
from collections.abc import Collection, Mapping
from typing import Final

from rocinante.agents.balancer.data_plane import DataPlaneError
from rocinante.agents.conntrack import netlink
from rocinante.agents.conntrack.constants import DATAGRAM_BYTES
from rocinante.agents.conntrack.ctnetlink import NetlinkSocket, open_netfilter_socket
from rocinante.agents.errors import AgentError
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.nftables_socket import EVENT_GROUP, NftablesSocket, affects_table
from rocinante.agents.gateway.ruleset import (
    TABLE_NAME,
    BucketMap,
    Ruleset,
    render_changes,
    render_maps,
    render_replacement,
    render_table,
)
from rocinante.agents.wakeup import wait_until_readable

log = logging.getLogger(__name__)

HOOKS_TABLE_NAME: Final = "rocinante_hooks"


class NftablesTable:
    """The table with the rules of ruleset.py. The constructor raises AgentError, and changes nothing."""

    def __init__(self) -> None:
        program = shutil.which("nft") or shutil.which("nft", path="/usr/sbin:/sbin")
        if program is None:
            raise AgentError("--services needs the program nft: install the package nftables")
        self._program = program
        self._socket = NftablesSocket()
        self._events: NetlinkSocket | None = None
        """Receives the changes since the last update. The agent's own thousands of elements are not worth reading."""
        self._ruleset: Ruleset | None = None
        """The content of the table, or None if it is unknown."""
        self._unknown_content = os.eventfd(1, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        """Readable while `_ruleset` is None."""
        self._changes = select.epoll()
        """Has that descriptor and `_events`, which each update replaces."""
        self._changes.register(self._unknown_content, select.EPOLLIN)
        self._holds_hooks = False
        self.transactions = 0
        """The number of this object's transactions, each of which has incremented the kernel's generation."""

    def exists(self) -> bool:
        return self._socket.has_table(TABLE_NAME)

    def list_closes(self) -> dict[bytes, float]:
        """Returns the monotonic time of each close that the rules have recorded. The first update discards them."""
        elements = self._socket.list_elements(TABLE_NAME, "closed4") | self._socket.list_elements(TABLE_NAME, "closed6")
        oldest_s = time.monotonic() - constants.UNATTENDED_CLOSE_RETENTION_S
        return {key: oldest_s + left_s for key, left_s in elements.items()}

    def update(self, ruleset: Ruleset) -> bool:
        """Gives the table this content. Returns whether it was replaced, because its previous content was unknown.
        Raises DataPlaneError."""
        self._socket.read_generation()  # explains a lack of permission
        if not self._holds_hooks:
            self._hold_hooks()
        foreign_transactions = self._count_foreign_transactions()
        previous = self._ruleset if self.is_intact() else None
        if ruleset == previous:
            return False
        self._close_events()
        if previous is not None:
            self._change(ruleset, previous)
        elif not (self.exists() and self._take_over(ruleset)):
            self._commit(render_table(ruleset))
            self._fill_maps(ruleset.maps)
        try:
            self._events = open_netfilter_socket(EVENT_GROUP, buffer_bytes=constants.NFTABLES_EVENTS_BUFFER_BYTES)
        except AgentError as error:
            raise DataPlaneError(str(error)) from None
        self._changes.register(self._events.fileno(), select.EPOLLIN)
        if self._count_foreign_transactions() == foreign_transactions:
            self._ruleset = ruleset
            os.eventfd_read(self._unknown_content)
        return previous is None

    def _change(self, ruleset: Ruleset, previous: Ruleset) -> None:
        changed = {name: item for name, item in ruleset.maps.items() if item != previous.maps.get(name)}
        self._add_missing_maps(changed, previous.maps)
        self._fill_maps(changed)
        self._commit(render_changes(ruleset, previous))

    def _take_over(self, ruleset: Ruleset) -> bool:
        """Replaces unknown content without an interruption. Returns False if it is in the way, like a map of another
        type."""
        sets = self._socket.list_sets(TABLE_NAME)
        try:
            self._add_missing_maps(ruleset.maps, sets)
            self._fill_maps(ruleset.maps)
            self._commit(render_replacement(ruleset, self._socket.list_chains(TABLE_NAME), sets))
        except DataPlaneError as error:
            log.warning("recreating the nftables table %s: %s", TABLE_NAME, error)
            return False
        return True

    def _add_missing_maps(self, maps: Mapping[str, BucketMap], existing: Collection[str]) -> None:
        self._commit(render_maps({name: item for name, item in maps.items() if name not in existing}))

    def _fill_maps(self, maps: Mapping[str, BucketMap]) -> None:
        values = {name: item.encode_values() for name, item in maps.items()}
        for name in maps:
            self._socket.fill_map(TABLE_NAME, name, values[name])
            self.transactions += 1
        # Reading is slower than filling, so it waits until all services have their backends.
        for name in maps:
            if not self._socket.has_values(TABLE_NAME, name, values[name]):
                raise DataPlaneError(f"the nftables map {name} does not have the backends that were written to it")

    def _commit(self, script: str) -> None:
        if script:
            self.run_script(script)
            self.transactions += 1

    def _count_foreign_transactions(self) -> int:
        return self._socket.read_generation() - self.transactions

    def is_intact(self) -> bool:
        """Returns whether the table is known to have the content of the last update."""
        while self._ruleset is not None and self._events is not None:
            try:
                events = netlink.split_messages(self._events.recv(DATAGRAM_BYTES))
                if any(affects_table(event, TABLE_NAME) for event in events):
                    self._close_events()
            except BlockingIOError:
                return True
            except OSError, netlink.MalformedMessage:  # a lost event may have concerned the table
                self._close_events()
        return False

    async def wait_for_change(self) -> None:
        """Returns as soon as `is_intact` may be false. It may run while another thread calls the other methods."""
        await wait_until_readable(self._changes.fileno())

    def close(self) -> None:
        """Leaves the table in place."""
        if self._changes.closed:
            return
        self._close_events()
        self._changes.close()
        os.close(self._unknown_content)
        self._socket.close()

    def _close_events(self) -> None:
        os.eventfd_write(self._unknown_content, 1)
        if self._events is not None:
            self._changes.unregister(self._events.fileno())
            self._events.close()
        self._events = self._ruleset = None

    def _hold_hooks(self) -> None:
        """Creates a table without any effect on packets, which belongs to this process and so survives `flush ruleset`.

        The kernel tracks and translates connections only while some rule needs that. Until the main table is restored,
        the packets of established connections would otherwise reach this host's own TCP stack, which resets them.

        The table ends with the process, which makes the main table record the connections that close (ruleset.py)."""
        error = self._socket.create_owned_table(HOOKS_TABLE_NAME)
        if error in (errno.EPERM, errno.EEXIST):
            raise DataPlaneError(
                f"another process has the nftables table {HOOKS_TABLE_NAME}: run only one agent with --services"
            )
        if error:
            log.warning(
                "`nft flush ruleset` can reset connections, because the table %s cannot be created "
                "(it needs Linux 5.12): %s",
                HOOKS_TABLE_NAME,
                os.strerror(error),
            )
        self._holds_hooks = True

    def run_script(self, script: str) -> None:
        """Runs `nft`. Thread-safe. Raises DataPlaneError."""
        command = [self._program, "-f", "-"]
        try:
            result = subprocess.run(
                command, input=script, capture_output=True, text=True, timeout=constants.NFT_TIMEOUT_S, check=False
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise DataPlaneError(f"cannot run nft: {error}") from None
        if result.returncode:
            cause = result.stderr.strip().partition("\n")[0] or f"exit status {result.returncode}"
            raise DataPlaneError(f"nft failed to update the rules: {cause}")
