"""Connects the edges of the real agent and announcer to the simulated host whose event is running.

The edges are global names of their modules, which are replaced during a run."""

import asyncio
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import pytest
from greenlet import getcurrent

import rocinante.agents.gateway.agent
import rocinante.agents.gateway.announcer  # noqa: F401  # the modules must be loaded before they are patched
from rocinante.agents.balancer.synchronizer import DataPlaneSynchronizer
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.table_usage import TableUsage
from rocinante.agents.gateway.return_check import ReturnPathCheck
from rocinante.agents.services.saved_state import StateDatabase
from rocinante.client.backends.identity import derive_identity
from tests.sim.affinity.backends.runtime import AgentLoop, AgentThread, LogHandler, override
from tests.sim.affinity.process import sleep
from tests.sim.scheduler import EPOCH_NS, Scheduler, current_host

from .firewall import FakeFilteredTable, FakeNftables, FakeRawSocket, Rules
from .probes import FakeInjector
from .status import FakeListingStore, FakeStatusMirror

_PATCHED_MODULES: Final = (
    *(f"rocinante.agents.{name}" for name in ("balancer.", "gateway.", "services.")),
    *(f"rocinante.client.{name}" for name in ("backends.", "shared_loop", "affinity.reporter")),
)
_UNUSED_TIMERS: Final = ("agents.balancer.constants.DECISION_INTERVAL_S", "backends.constants.RESOLVE_INTERVAL_S")
"""A decision must not depend on its fallback timer, and there are no DNS names."""
_POLLING_FACTORS: Final = {
    "agents.services.constants.TICK_S": 1.0,
    "agents.services.constants.LISTING_INTERVAL_S": 2.5,
    "agents.balancer.constants.ROUTINE_COUNT_PAUSE_S": 4.0,
    "agents.balancer.constants.URGENT_COUNT_PAUSE_S": 2.0,
    "agents.gateway.constants.ANNOUNCE_INTERVAL_S": 0.75,
    "agents.gateway.constants.PREREQUISITES_INTERVAL_S": 1.0,
    "agents.gateway.constants.UPKEEP_INTERVAL_S": 1.0,
    "agents.gateway.tcp_reset._REPEAT_TICK_S": 0.5,
    "agents.probe.PROBE_INTERVAL_S": 0.75,
    "agents.conntrack.constants.STATE_SAVE_INTERVAL_S": 0.75,
    "client.constants.BACKEND_STATUS_POLL_S": 1.0,
}
"""The product's polling intervals, which take most of the CPU time, as multiples of `Plan.polling_s`."""


class ThreadEvent:
    """Replaces `threading.Event`, for one waiting thread."""

    def __init__(self) -> None:
        self._is_set = False
        self._wake: Callable[[object], None] | None = None

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        if wake := self._wake:
            self._wake = None
            wake(self)

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout_s: float | None = None) -> bool:
        if not self._is_set:
            getcurrent().wait_for(self, timeout_s)
        return self._is_set

    # `SimThread.wait_for` takes the event for a future.
    done = is_set

    def add_done_callback(self, callback: Callable[[object], None]) -> None:
        self._wake = callback


class _ThreadResult(AgentThread):
    """A thread with the interface of its future. An exception in it ends the run."""

    def done(self) -> bool:
        return bool(self.dead)

    def result(self) -> None:
        if not self.dead:
            self.join()

    exception = result


class _Executor:
    def __init__(self, *_: object, **__: object) -> None:
        """Each job gets a thread of its own."""

    def submit(self, function: Callable[[], None]) -> _ThreadResult:
        thread = _ThreadResult(function)
        thread.start()
        return thread

    def shutdown(self, **_: object) -> None:
        """The threads end with their process."""


class BalancerLoop(AgentLoop):
    """Calls the data plane without a thread, because the fake kernel never blocks."""

    def run_in_executor(self, executor: Any, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        if executor is None:
            return super().run_in_executor(None, function, *arguments)
        result = self.create_future()
        result.set_result(function(*arguments))
        return result


class _MemoryDatabase(StateDatabase):
    """The state directory, which survives a reboot."""

    def open(self, directory: Path, endpoints: object) -> None:
        self._content: dict[bytes, bytes | None] = current_host().host.database

    def get(self, key: bytes) -> bytes | None:
        return self._content.get(key)

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        self._content.update(changes)


class _FixedServiceFile:
    problem = ""
    reloads = 0

    def __init__(self, *_: object) -> None:
        self.configs = current_host().host.datacenter.services
        self.watcher = SimpleNamespace(close=lambda: None, has_change=False, wait_for_event=asyncio.Event().wait)

    async def reload_if_due(self, *_: object) -> None:
        """The file never changes."""


class _HostAddresses:
    """Replaces the announcer's `AddressMonitor`."""

    @property
    def current(self) -> frozenset[bytes]:
        return frozenset(current_host().host.virtual_addresses)

    def read(self) -> None:
        """`current` needs no update."""

    close = read


async def _call_directly[T](function: Callable[[], T]) -> T:
    return function()


def _build_replacements(scheduler: Scheduler) -> dict[str, object]:
    def on_host[T](function: Callable[..., T]) -> Callable[..., T]:
        return lambda *arguments: function(current_host().host, *arguments)

    return {
        "time": override(time, monotonic=scheduler.monotonic, time=lambda: EPOCH_NS / 1e9 + scheduler.now, sleep=sleep),
        "threading": override(threading, Thread=AgentThread, Event=ThreadEvent),
        "ThreadPoolExecutor": _Executor,
        "uvloop": SimpleNamespace(new_event_loop=lambda: current_host().loop),
        "run_in_greenlet": _call_directly,
        "os": override(os, getpid=lambda: 1),
        "socket": override(
            socket,
            gethostname=lambda: current_host().name,
            socket=on_host(lambda host, family, *_: FakeRawSocket(host, family)),
        ),
        "read_host_facts": on_host(lambda host: host.facts),
        "derive_identity": lambda _location: derive_identity(()),  # the directory is not deterministic
        "JsonStateFile": on_host(lambda host, path: host.files[path]),
        "StateDatabase": _MemoryDatabase,
        "ServiceFile": _FixedServiceFile,
        "HostResolver": object,
        "SessionStore": FakeListingStore,
        "_StatusMirror": FakeStatusMirror,
        "FlowTableClient": lambda client: client,
        "DataPlaneSynchronizer": partial(DataPlaneSynchronizer, clock=scheduler.monotonic),
        "check_backend": on_host(lambda host, backend, check, *_: host.check_backend(backend, check)),
        "ReturnPathCheck": on_host(lambda host, own: ReturnPathCheck(own, host.contact_backends)),
        "build_ruleset": Rules,
        "NftablesTable": on_host(FakeNftables),
        "NftablesSocket": on_host(FakeNftables),
        "FilteredTable": on_host(FakeFilteredTable),
        "CtnetlinkClient": on_host(lambda host: CtnetlinkClient(host.netlink.open)),
        "find_transit_interfaces": lambda _addresses: frozenset(),
        "list_announced_routes": on_host(
            lambda host: {(net.network_address.packed, metric) for net, metric in host.networks}
        ),
        "AddressMonitor": _HostAddresses,
        "register_announcer": nullcontext,
        "read_table_usage": lambda: TableUsage(0, 0),
        "has_announcer": lambda: True,
        "has_vrrp_daemon": lambda: True,
        "find_down_interface": lambda _addresses: "",
        "read_bgp_state": on_host(lambda host: host.bgp_state),
        "is_forwarding_enabled": lambda _size: True,
        "PacketInjector": on_host(lambda host, _table: FakeInjector(host)),
        "find_source_address": on_host(lambda host, _destination: host.probes.host_address),
        "list_strict_rp_filters": list,
        "_read_routes": on_host(lambda host, _table: set(host.routes)),
        "_change_routes": on_host(lambda host, _table, _installed, desired: host.set_routes(desired)),
    }


def set_move_polling(polling_s: float) -> None:
    """Changes the two intervals on which the timing of a move depends. The end of the run restores them."""
    for name in "agents.services.constants.TICK_S", "agents.gateway.constants.ANNOUNCE_INTERVAL_S":
        module, _, attribute = name.rpartition(".")
        setattr(sys.modules[f"rocinante.{module}"], attribute, _POLLING_FACTORS[name] * polling_s)


@contextmanager
def simulated_gateways(scheduler: Scheduler, polling_s: float) -> Iterator[None]:
    replacements = _build_replacements(scheduler)
    logger = logging.getLogger("rocinante")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logger, "handlers", [LogHandler(scheduler)])
        patch.setattr(logger, "propagate", False)
        for name in _UNUSED_TIMERS:
            patch.setattr(f"rocinante.{name}", 86_400.0)
        for name, factor in _POLLING_FACTORS.items():
            patch.setattr(f"rocinante.{name}", factor * polling_s)
        for module_name, module in list(sys.modules.items()):
            if module_name.startswith(_PATCHED_MODULES):
                for name in replacements.keys() & vars(module).keys():
                    patch.setattr(module, name, replacements[name])
        yield
