"""The main loop of `rocinante dev`: starts the nodes, displays their state, executes commands, and stops all processes
on exit.

Everything runs in the main thread, because child processes die with the thread that started them (`pdeathsig.py`). Only
status polling (`status_poller.py`) and leadership transfers, which wait for the cluster, use separate threads."""

from __future__ import annotations

import os
import queue
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Final

from rocinante.client import Client
from rocinante.config import StorageEngine
from rocinante.config.node_lock import default_interface
from rocinante.errors import EXIT_OK, RocinanteError
from rocinante.identity import server_id
from rocinante.tools.dev import layout
from rocinante.tools.dev.forwarder import Forwarder, Route
from rocinante.tools.dev.layout import DevError, NodePlace
from rocinante.tools.dev.line_editor import CommandInput
from rocinante.tools.dev.process import Child, Condition
from rocinante.tools.dev.status_poller import StatusPoller
from rocinante.tools.dev.view import EXPLAINED, EXPLAINED_LINKED, HELP, HELP_LINKED, LinkRow, Row, View

REFRESH_INTERVAL_S: Final = 0.25
STOP_TIMEOUT_S: Final = 10.0
"""Time allowed for the nodes to exit before they are killed."""
STOP_PATIENCE_S: Final = 2.0
SNIFFER_STOP_TIMEOUT_S: Final = 3.0
LOG_BYTES_MAX: Final = 16 << 20
"""A log that exceeds this size is rotated when its node starts. One old log is kept."""
TRANSFER_TIMEOUT_S: Final = 5.0
_END_POLL_S: Final = 0.05
_LEADER: Final = "leader"
"""Keyword that selects the current leader in commands, in place of a node number."""
_CUT: Final = "x"
_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(frozen=True, slots=True)
class Options:
    directory: Path
    nodes: int = 3
    storage: StorageEngine = StorageEngine.LEVELDB
    base_port: int | None = None
    sniff: bool = False
    fresh: bool = False
    datacenters: int = 1
    """Number of datacenters. Each is a cluster of `nodes` nodes."""

    @property
    def help(self) -> str:
        return HELP if self.datacenters == 1 else HELP_LINKED


@dataclass(slots=True)
class _Node:
    place: NodePlace
    child: Child
    poller: StatusPoller


class Launcher:
    """Starts, supervises and stops the processes of a development cluster, and executes the user's commands."""

    def __init__(self, options: Options, view: View) -> None:
        self._options = options
        self._view = view
        self._nodes: list[_Node] = []
        self._datacenters: tuple[str, ...] = ()
        self._forwarder: Forwarder | None = None
        self._cut: list[str] = []
        self._sniffer: Child | None = None
        self._quitting = 0
        self._messages: queue.Queue[str] = queue.Queue()
        self._transfer: threading.Thread | None = None
        self._wake_reader, self._wake_writer = os.pipe()
        os.set_blocking(self._wake_writer, False)
        self._commands: dict[str, Callable[[_Node], None]] = {
            "k": self._kill,
            "s": self._start,
            "t": self._make_leader,
            "p": lambda node: node.child.pause(),
            "c": self._resume,
        }

    def run(self, *, interactive: bool) -> int:
        """Runs the cluster until the user quits, and returns the exit status. Raises `DevError` if the cluster cannot
        start.

        `interactive` means that standard input is a terminal, which is read key by key."""
        with layout.locked(self._options.directory):
            if self._options.fresh:
                layout.wipe(self._options.directory)
            places = self._lay_out()
            with self._signals():
                try:
                    self._view.start()
                    self._begin(places)
                    with CommandInput(sys.stdin.fileno(), self._wake_reader, interactive=interactive) as commands:
                        self._loop(commands)
                except OSError as error:
                    # If the terminal was closed (EIO, EPIPE), nothing can be printed, but all processes must still be
                    # stopped.
                    if not _is_terminal_gone(error):
                        raise
                finally:
                    self._end()
        return EXIT_OK

    def _lay_out(self) -> list[NodePlace]:
        options = self._options
        places, routes = layout.lay_out(
            options.directory, options.datacenters, options.nodes, options.storage, options.base_port
        )
        self._datacenters = tuple(dict.fromkeys(place.datacenter for place in places))
        self._forwarder = _open(routes) if routes else None
        return places

    def _begin(self, places: Sequence[NodePlace]) -> None:
        for place in places:
            child = place.child()
            _bound(place.log)
            child.start()
            self._nodes.append(_Node(place, child, StatusPoller(place.name, place.url, linked=bool(place.datacenter))))
        self._view.say(f"data, logs and cluster.yaml are in {self._options.directory}")
        if taken := layout.passed_over(places, self._options.base_port):
            self._view.say(f"skipped ports that are already in use: {', '.join(map(str, taken))}")
        for place in places:
            self._view.say(f"{place.name}: gRPC {place.endpoint}, web UI {place.url}")
        for datacenter in self._datacenters:
            own = [place for place in places if place.datacenter == datacenter]
            others = [place for place in places if place.datacenter != datacenter]
            if not layout.is_usual(own, others):
                endpoints = ",".join(place.endpoint for place in own)
                whose = f"{datacenter}, " if datacenter else ""
                self._view.say(f"{whose}to use this cluster from another terminal: export ROCINANTE_CLUSTER={endpoints}")
        if self._options.sniff:
            self._begin_sniffer([place for place in places if place.datacenter == self._datacenters[0]])

    def _begin_sniffer(self, places: Sequence[NodePlace]) -> None:
        names = interfaces()
        endpoints = ",".join(place.endpoint for place in places)
        if not may_capture():
            shown = " ".join(f"-i {name}" for name in names)
            self._view.say("the sniffer requires root and was not started. To capture this host's connections, run in another terminal:")
            self._view.say(f"sudo {_own_command()} -c {places[0].endpoint} agent sniff {shown}")
            return
        command = ["-m", "rocinante.cli.main", "-c", endpoints, "agent", "sniff"]
        for name in names:
            command += ["-i", name]
        log = self._options.directory / "sniffer.log"
        _bound(log)
        self._sniffer = Child("sniffer", command, log)
        self._sniffer.start()
        self._view.say(f"the sniffer is capturing on {' and '.join(names)}")

    def _loop(self, commands: CommandInput) -> None:
        while not self._quitting:
            self._reap()
            while not self._messages.empty():
                self._view.say(self._messages.get())
            self._view.show(self._rows(), commands.typed, self._links())
            for line in commands.read(REFRESH_INTERVAL_S):
                self._obey(line)

    def _reap(self) -> None:
        for child in self._children():
            if child.poll():
                self._view.say(f"{child.name} died: {child.describe_end()}: {child.last_line()}")

    def _rows(self) -> list[Row]:
        rows = []
        for node in self._nodes:
            health = node.poller.latest if node.child.condition is Condition.RUNNING else None
            child, place = node.child, node.place
            rows.append(Row(place.name, child.pid, child.condition, health, place.url, _note(child), place.datacenter))
        if self._sniffer is not None:
            child = self._sniffer
            note = child.last_line() if child.alive else _note(child)
            rows.append(Row("sniffer", child.pid, child.condition, None, "", note))
        return rows

    def _links(self) -> list[LinkRow]:
        """Returns a table row for each link, as reported by its datacenter's leader, or by another node if the leader
        does not respond."""
        rows = []
        for datacenter in self._datacenters:
            leader, all_of_it = self._leader(datacenter), self._of(datacenter)
            asked = [leader, *all_of_it] if leader is not None else all_of_it
            healths = (node.poller.latest for node in asked if node.child.condition is Condition.RUNNING)
            for link in next((health.links for health in healths if health is not None and health.links), ()):
                cut = [name for name in self._cut if name in (datacenter, link.datacenter)]
                rows.append(LinkRow(datacenter, link, " and ".join(cut)))
        return rows

    def _obey(self, line: str) -> None:
        verb, *arguments = line.split()
        if verb in ("q", "quit", "exit"):
            self._quitting += 1
        elif verb in ("?", "h", "help"):
            for explained in EXPLAINED if self._forwarder is None else EXPLAINED_LINKED:
                self._view.say(explained)
        elif verb == _CUT and self._forwarder is not None and len(arguments) == 1:
            self._cut_or_mend(self._forwarder, arguments[0])
        elif verb not in self._commands or not 1 <= len(arguments) <= self._words_max(arguments):
            self._view.say(f"unknown command {line!r}: {self._options.help}")
        else:
            try:
                nodes = self._meant(*arguments)
            except ValueError as error:
                self._view.say(f"{line!r}: {error}")
            else:
                for node in nodes:
                    self._act(verb, node)

    def _words_max(self, arguments: Sequence[str]) -> int:
        """Returns the maximum number of arguments that select a node. With several datacenters, `leader` also takes a
        datacenter name."""
        return 2 if self._forwarder is not None and arguments[:1] == [_LEADER] else 1

    def _act(self, verb: str, node: _Node) -> None:
        try:
            self._commands[verb](node)
        except ValueError as error:
            self._view.say(str(error))
        else:
            if verb in "kpc":
                self._view.say(f"{node.place.name} {node.child.condition}")

    def _cut_or_mend(self, forwarder: Forwarder, datacenter: str) -> None:
        if datacenter not in self._datacenters:
            self._view.say(f"'x {datacenter}': unknown datacenter; the datacenters are {self._listed()}")
            return
        mended = datacenter in self._cut
        if mended:
            self._cut.remove(datacenter)
        else:
            self._cut.append(datacenter)
        forwarder.cut_off(self._cut)
        self._view.say(f"{datacenter} is {'reconnected' if mended else 'partitioned from the others'}")

    def _meant(self, what: str, where: str = "") -> list[_Node]:
        """Returns the nodes that a command's arguments select. Raises `ValueError` if they select none."""
        if what == _LEADER:
            if where not in self._datacenters:
                raise ValueError(f"specify the leader's datacenter; the datacenters are {self._listed()}")
            if (leader := self._leader(where)) is None:
                raise ValueError("there is currently no leader")
            return [leader]
        if self._forwarder is not None and what in self._datacenters:
            return self._of(what)
        if (node := self._named(what)) is not None:
            return [node]
        others = "" if self._forwarder is None else f", or one of the datacenters {self._listed()}"
        raise ValueError(f"expected a node number from 1 to {len(self._nodes)} or {_LEADER!r}{others}")

    def _listed(self) -> str:
        return " and ".join(self._datacenters)

    def _of(self, datacenter: str) -> list[_Node]:
        return [node for node in self._nodes if node.place.datacenter == datacenter]

    def _leader(self, datacenter: str) -> _Node | None:
        """Returns the running node of `datacenter` that last reported the leader role. If there are several, the
        highest term wins."""
        found = [
            (health.term, node)
            for node in self._of(datacenter)
            if (health := node.poller.latest) is not None and health.role == _LEADER and node.child.alive
        ]
        return max(found, key=lambda each: each[0])[1] if found else None

    def _named(self, text: str) -> _Node | None:
        if named := [node for node in self._nodes if node.place.name == text]:
            return named[0]
        number = text.removeprefix("node")
        if not number.isdecimal() or not 1 <= int(number) <= len(self._nodes):
            return None
        return self._nodes[int(number) - 1]

    def _kill(self, node: _Node) -> None:
        node.child.kill()
        node.poller.forget()

    def _start(self, node: _Node) -> None:
        if not node.child.alive:
            _bound(node.place.log)
            node.poller.forget()  # the last status is stale, regardless of how the node exited
        node.child.start()
        self._view.say(f"{node.place.name} started, pid {node.child.pid}")

    def _resume(self, node: _Node) -> None:
        if node.child.condition is not Condition.PAUSED:
            raise ValueError(f"{node.place.name} is not paused")
        node.child.resume()

    def _make_leader(self, node: _Node) -> None:
        if self._transfer is not None and self._transfer.is_alive():
            raise ValueError("another leadership transfer is in progress")
        endpoints = [other.place.endpoint for other in self._of(node.place.datacenter) if other.child.alive]
        target = server_id(layout.ADDRESS, node.place.port)

        def transfer() -> None:
            try:
                with Client(endpoints) as client:
                    client.cluster.transfer(target, timeout_s=TRANSFER_TIMEOUT_S)
            except RocinanteError as error:
                self._messages.put(f"leadership transfer to {node.place.name} failed: {error.message}")
            else:
                self._messages.put(f"{node.place.name} is now the leader")

        self._transfer = threading.Thread(target=transfer, name="transfer", daemon=True)
        self._transfer.start()

    def _children(self) -> list[Child]:
        nodes = [node.child for node in self._nodes]
        return nodes if self._sniffer is None else [*nodes, self._sniffer]

    def _end(self) -> None:
        """Stops the sniffer and then the nodes, gracefully and within a time limit. A second signal kills them
        immediately."""
        for node in self._nodes:
            node.poller.close()
        self._say_safely(f"stopping {len([child for child in self._children() if child.alive])} processes")
        self._end_all([self._sniffer] if self._sniffer else [], SNIFFER_STOP_TIMEOUT_S)
        self._end_all([node.child for node in self._nodes], STOP_TIMEOUT_S)
        for node in self._nodes:
            node.poller.join()
        if self._forwarder is not None:
            self._forwarder.close()
        try:
            self._view.stop()
        except OSError:
            pass
        _let_go_of_a_terminal_that_is_gone()
        os.close(self._wake_reader)
        os.close(self._wake_writer)

    def _end_all(self, children: Sequence[Child], timeout_s: float) -> None:
        """Stops child processes with SIGTERM, escalating to SIGKILL after `timeout_s` or if the user interrupts again.

        A second SIGTERM after `SECOND_SIGTERM_DELAY_S` makes a node exit immediately. The last nodes need it because
        they have no peer to transfer leadership to."""
        began, insisted = time.monotonic(), self._quitting
        asked_again = False
        for child in children:
            child.terminate()
        while left := [child for child in children if not child.wait(0)]:
            waited_s = time.monotonic() - began
            if waited_s >= STOP_PATIENCE_S and not asked_again:
                asked_again = True
                for child in left:
                    child.terminate()
            if waited_s >= timeout_s or self._quitting > max(insisted, 1):
                for child in left:
                    self._say_safely(f"{child.name} did not exit in time and was killed")
                    child.kill()
            left[0].wait(_END_POLL_S)

    def _say_safely(self, message: str) -> None:
        try:
            self._view.say(message)
        except OSError:  # the terminal was closed
            pass

    @contextmanager
    def _signals(self) -> Iterator[None]:
        def quit_on(_number: int, _frame: FrameType | None) -> None:
            self._quitting += 1

        before = {number: signal.signal(number, quit_on) for number in _SIGNALS}
        wake = signal.set_wakeup_fd(self._wake_writer, warn_on_full_buffer=False)
        try:
            yield
        finally:
            signal.set_wakeup_fd(wake)
            for number, old in before.items():
                signal.signal(number, old)


def _open(routes: Sequence[Route]) -> Forwarder:
    """Starts a forwarder for `routes` and returns it. Raises `DevError` if a port is in use."""
    opened = Forwarder(routes)
    try:
        opened.start()
    except OSError as error:
        raise DevError(f"cannot open a port for a datacenter link: {error.strerror}: stop the process that uses it, or use --fresh or another --dir") from error
    return opened


def _note(child: Child) -> str:
    """Returns the exit status and last log line of a process that died unexpectedly, or "" for any other process."""
    return f"{child.describe_end()}: {child.last_line()}" if child.condition is Condition.DIED else ""


def _own_command() -> str:
    """Returns the shortest shell command that runs `rocinante` from the current directory."""
    script = Path(sys.executable).with_name("rocinante")
    if not script.exists():
        return f"{sys.executable} -m rocinante.cli.main"
    return str(script.relative_to(Path.cwd()) if script.is_relative_to(Path.cwd()) else script)


def _is_terminal_gone(error: OSError) -> bool:
    return isinstance(error, BrokenPipeError) or error.errno == 5  # EIO


def _let_go_of_a_terminal_that_is_gone() -> None:
    """Discards buffered output if the terminal was closed. Otherwise the interpreter would retry the write at exit and
    fail with status 120."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            nowhere = os.open(os.devnull, os.O_WRONLY)
            os.dup2(nowhere, stream.fileno())
            os.close(nowhere)


def _bound(log: Path) -> None:
    """Rotates the log file if it exceeds `LOG_BYTES_MAX`, keeping one old log."""
    if log.exists() and log.stat().st_size > LOG_BYTES_MAX:
        log.replace(log.with_suffix(".log.1"))


CAP_NET_RAW: Final = 13
"""Capability number from linux/capability.h."""


def may_capture(status: str | None = None) -> bool:
    """Returns whether this process has the effective capability CAP_NET_RAW. `status` overrides the contents of
    /proc/self/status."""
    text = Path("/proc/self/status").read_text() if status is None else status
    for line in text.splitlines():
        if line.startswith("CapEff:"):
            return bool(int(line.split()[1], 16) >> CAP_NET_RAW & 1)
    return False


def interfaces() -> list[str]:
    """Returns the interfaces to capture on: loopback and the interface of the default route."""
    found = default_interface()
    return ["lo", found] if found and found != "lo" else ["lo"]
