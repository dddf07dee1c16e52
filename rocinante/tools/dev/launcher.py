"""The main loop of `rocinante dev`: starts the nodes, displays their state, executes commands, and stops all processes
on exit.

Everything runs in the main thread, because child processes die with the thread that started them (`pdeathsig.py`). Only
status polling (`status_poller.py`) and leadership transfers, which wait for the cluster, use separate threads."""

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
from rocinante.tools.dev.layout import DevError, NodeLayout
from rocinante.tools.dev.line_editor import CommandInput
from rocinante.tools.dev.partition_proxy import DatacenterLinkProxy, ForwardedPort
from rocinante.tools.dev.process import ChildProcess, ProcessState
from rocinante.tools.dev.status_poller import NodeStatusPoller
from rocinante.tools.dev.view import (
    DETAILED_HELP,
    DETAILED_HELP_MULTI_DC,
    HELP,
    HELP_MULTI_DC,
    DatacenterLinkRow,
    DevView,
    NodeRow,
)

REFRESH_INTERVAL_S: Final = 0.25
STOP_TIMEOUT_S: Final = 10.0
"""Time allowed for the nodes to exit before they are killed."""
SECOND_SIGTERM_DELAY_S: Final = 2.0
SOURCE_STOP_TIMEOUT_S: Final = 3.0
LOG_BYTES_MAX: Final = 16 << 20
"""A log that exceeds this size is rotated when its node starts. One old log is kept."""
TRANSFER_TIMEOUT_S: Final = 5.0
SAMPLE_BALANCERS_PER_DATACENTER: Final = 2
_EXIT_POLL_S: Final = 0.05
_LEADER: Final = "leader"
"""Keyword that selects the current leader in commands, in place of a node number."""
_PARTITION_COMMAND: Final = "x"
_QUIT_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(frozen=True, slots=True)
class DevOptions:
    """Command-line settings of `rocinante dev`."""

    directory: Path
    nodes: int = 3
    storage: StorageEngine = StorageEngine.LEVELDB
    base_port: int | None = None
    sniff: bool = False
    fresh: bool = False
    datacenters: int = 1
    """Number of datacenters. Each is a cluster of `nodes` nodes."""
    sample_traffic: bool = False

    @property
    def help(self) -> str:
        return HELP if self.datacenters == 1 else HELP_MULTI_DC


@dataclass(slots=True)
class _DevNode:
    """A node of the development cluster: its ports and paths, child process and status poller."""

    layout: NodeLayout
    child: ChildProcess
    poller: NodeStatusPoller


class DevLauncher:
    """Starts, supervises and stops the processes of a development cluster, and executes the user's commands."""

    def __init__(self, options: DevOptions, view: DevView) -> None:
        self._options = options
        self._view = view
        self._nodes: list[_DevNode] = []
        self._datacenters: tuple[str, ...] = ()
        self._forwarder: DatacenterLinkProxy | None = None
        self._partitioned: list[str] = []
        self._flow_sources: list[ChildProcess] = []
        self._quit_requests = 0
        self._messages: queue.Queue[str] = queue.Queue()
        self._transfer: threading.Thread | None = None
        self._wake_reader, self._wake_writer = os.pipe()
        os.set_blocking(self._wake_writer, False)
        self._commands: dict[str, Callable[[_DevNode], None]] = {
            "k": self._kill_node,
            "s": self._start_node,
            "t": self._transfer_leadership,
            "p": lambda node: node.child.pause(),
            "c": self._resume_node,
        }

    def run(self, *, interactive: bool) -> int:
        """Runs the cluster until the user quits, and returns the exit status. Raises `DevError` if the cluster cannot
        start.

        `interactive` means that standard input is a terminal, which is read key by key."""
        with layout.lock_directory(self._options.directory):
            if self._options.fresh:
                layout.wipe_directory(self._options.directory)
            layouts = self._prepare_cluster_layout()
            with self._handle_quit_signals():
                try:
                    self._view.start()
                    self._start_cluster(layouts)
                    with CommandInput(sys.stdin.fileno(), self._wake_reader, interactive=interactive) as commands:
                        self._run_main_loop(commands)
                except OSError as error:
                    # If the terminal was closed (EIO, EPIPE), nothing can be printed, but all processes must still be
                    # stopped.
                    if not _is_terminal_closed(error):
                        raise
                finally:
                    self._shut_down()
        return EXIT_OK

    def _prepare_cluster_layout(self) -> list[NodeLayout]:
        options = self._options
        layouts, routes = layout.plan_layout(
            options.directory, options.datacenters, options.nodes, options.storage, options.base_port
        )
        self._datacenters = tuple(dict.fromkeys(node_layout.datacenter for node_layout in layouts))
        self._forwarder = _start_forwarder(routes) if routes else None
        return layouts

    def _start_cluster(self, layouts: Sequence[NodeLayout]) -> None:
        for node_layout in layouts:
            child = node_layout.create_process()
            _rotate_log(node_layout.log_path)
            child.start()
            self._nodes.append(
                _DevNode(
                    node_layout,
                    child,
                    NodeStatusPoller(node_layout.name, node_layout.url, linked=bool(node_layout.datacenter)),
                )
            )
        self._view.show_message(f"data, logs and cluster.yaml are in {self._options.directory}")
        if skipped_ports := layout.find_skipped_ports(layouts, self._options.base_port):
            self._view.show_message(f"skipped ports that are already in use: {', '.join(map(str, skipped_ports))}")
        for node_layout in layouts:
            self._view.show_message(f"{node_layout.name}: gRPC {node_layout.endpoint}, web UI {node_layout.url}")
        for datacenter in self._datacenters:
            local_nodes = [node_layout for node_layout in layouts if node_layout.datacenter == datacenter]
            other_nodes = [node_layout for node_layout in layouts if node_layout.datacenter != datacenter]
            if not layout.uses_default_ports(local_nodes, other_nodes):
                endpoints = ",".join(node_layout.endpoint for node_layout in local_nodes)
                prefix = f"{datacenter}, " if datacenter else ""
                self._view.show_message(
                    f"{prefix}to use this cluster from another terminal: export ROCINANTE_CLUSTER={endpoints}"
                )
        if self._options.sniff:
            self._start_packet_sniffer([node.layout for node in self._nodes_in(self._datacenters[0])])
        if self._options.sample_traffic:
            self._start_sample_traffic()

    def _start_flow_source(self, name: str, command: Sequence[str]) -> None:
        child = ChildProcess(name, command, self._options.directory / f"{name}.log")
        _rotate_log(child.log)
        child.start()
        self._flow_sources.append(child)

    def _start_sample_traffic(self) -> None:
        for index in range(SAMPLE_BALANCERS_PER_DATACENTER * len(self._datacenters)):
            name, datacenter = f"sample{index + 1}", self._datacenters[index // SAMPLE_BALANCERS_PER_DATACENTER]
            endpoints = [node.layout.endpoint for node in self._nodes_in(datacenter)]
            self._start_flow_source(name, ["-m", "rocinante.tools.dev.sample_traffic", name, *endpoints])
        self._view.show_message("the service `sample` on 127.99.x.x is simulated; --no-sample-traffic turns it off")

    def _start_packet_sniffer(self, layouts: Sequence[NodeLayout]) -> None:
        names = capture_interfaces()
        endpoints = ",".join(node_layout.endpoint for node_layout in layouts)
        if not can_capture_packets():
            interface_flags = " ".join(f"-i {name}" for name in names)
            self._view.show_message(
                "the sniffer requires root and was not started. To capture this host's connections, "
                "run in another terminal:"
            )
            self._view.show_message(
                f"sudo {_rocinante_command()} -c {layouts[0].endpoint} agent sniff {interface_flags}"
            )
            return
        command = ["-m", "rocinante.cli.main", "-c", endpoints, "agent", "sniff"]
        for name in names:
            command += ["-i", name]
        self._start_flow_source("sniffer", command)
        self._view.show_message(f"the sniffer is capturing on {' and '.join(names)}")

    def _run_main_loop(self, commands: CommandInput) -> None:
        while not self._quit_requests:
            self._report_crashed_processes()
            while not self._messages.empty():
                self._view.show_message(self._messages.get())
            self._view.show_status(self._build_node_rows(), commands.typed, self._build_link_rows())
            for line in commands.read(REFRESH_INTERVAL_S):
                self._execute_command(line)

    def _report_crashed_processes(self) -> None:
        for child in self._child_processes():
            if child.poll():
                self._view.show_message(f"{child.name} died: {child.describe_exit()}: {child.last_log_line()}")

    def _build_node_rows(self) -> list[NodeRow]:
        rows = []
        for node in self._nodes:
            status = node.poller.latest if node.child.state is ProcessState.RUNNING else None
            child, node_layout = node.child, node.layout
            rows.append(
                NodeRow(
                    node_layout.name,
                    child.pid,
                    child.state,
                    status,
                    node_layout.url,
                    _describe_crash(child),
                    node_layout.datacenter,
                )
            )
        for child in self._flow_sources:
            note = child.last_log_line() if child.alive else _describe_crash(child)
            rows.append(NodeRow(child.name, child.pid, child.state, None, "", note))
        return rows

    def _build_link_rows(self) -> list[DatacenterLinkRow]:
        """Returns a table row for each replication link, as reported by its datacenter's leader, or by another node if
        the leader does not respond."""
        rows = []
        for datacenter in self._datacenters:
            leader, members = self._find_leader(datacenter), self._nodes_in(datacenter)
            candidates = [leader, *members] if leader is not None else members
            statuses = (node.poller.latest for node in candidates if node.child.state is ProcessState.RUNNING)
            for link in next((status.links for status in statuses if status is not None and status.links), ()):
                partitioned = [name for name in self._partitioned if name in (datacenter, link.datacenter)]
                rows.append(DatacenterLinkRow(datacenter, link, " and ".join(partitioned)))
        return rows

    def _execute_command(self, line: str) -> None:
        command, *arguments = line.split()
        if command in ("q", "quit", "exit"):
            self._quit_requests += 1
        elif command in ("?", "h", "help"):
            for help_line in DETAILED_HELP if self._forwarder is None else DETAILED_HELP_MULTI_DC:
                self._view.show_message(help_line)
        elif command == _PARTITION_COMMAND and self._forwarder is not None and len(arguments) == 1:
            self._toggle_partition(self._forwarder, arguments[0])
        elif command not in self._commands or not 1 <= len(arguments) <= self._max_node_arguments(arguments):
            self._view.show_message(f"unknown command {line!r}: {self._options.help}")
        else:
            try:
                nodes = self._select_nodes(*arguments)
            except ValueError as error:
                self._view.show_message(f"{line!r}: {error}")
            else:
                for node in nodes:
                    self._run_node_command(command, node)

    def _max_node_arguments(self, arguments: Sequence[str]) -> int:
        """Returns how many arguments an interactive command may use to select a node: two for `leader DATACENTER` if
        there are several datacenters, otherwise one."""
        return 2 if self._forwarder is not None and arguments[:1] == [_LEADER] else 1

    def _run_node_command(self, command: str, node: _DevNode) -> None:
        try:
            self._commands[command](node)
        except ValueError as error:
            self._view.show_message(str(error))
        else:
            if command in "kpc":
                self._view.show_message(f"{node.layout.name} {node.child.state}")

    def _toggle_partition(self, forwarder: DatacenterLinkProxy, datacenter: str) -> None:
        if datacenter not in self._datacenters:
            self._view.show_message(
                f"'x {datacenter}': unknown datacenter; the datacenters are {self._format_datacenters()}"
            )
            return
        was_partitioned = datacenter in self._partitioned
        if was_partitioned:
            self._partitioned.remove(datacenter)
        else:
            self._partitioned.append(datacenter)
        forwarder.set_partitioned(self._partitioned)
        self._view.show_message(
            f"{datacenter} is {'reconnected' if was_partitioned else 'partitioned from the others'}"
        )

    def _select_nodes(self, selector: str, datacenter: str = "") -> list[_DevNode]:
        """Returns the nodes that a command's arguments select. Raises `ValueError` if they select none."""
        if selector == _LEADER:
            if datacenter not in self._datacenters:
                raise ValueError(f"specify the leader's datacenter; the datacenters are {self._format_datacenters()}")
            if (leader := self._find_leader(datacenter)) is None:
                raise ValueError("there is currently no leader")
            return [leader]
        if self._forwarder is not None and selector in self._datacenters:
            return self._nodes_in(selector)
        if (node := self._find_node(selector)) is not None:
            return [node]
        datacenter_hint = "" if self._forwarder is None else f", or one of the datacenters {self._format_datacenters()}"
        raise ValueError(f"expected a node number from 1 to {len(self._nodes)} or {_LEADER!r}{datacenter_hint}")

    def _format_datacenters(self) -> str:
        return " and ".join(self._datacenters)

    def _nodes_in(self, datacenter: str) -> list[_DevNode]:
        return [node for node in self._nodes if node.layout.datacenter == datacenter]

    def _find_leader(self, datacenter: str) -> _DevNode | None:
        """Returns the running node of `datacenter` that last reported the leader role. If there are several, the
        highest term wins."""
        leaders = [
            (status.term, node)
            for node in self._nodes_in(datacenter)
            if (status := node.poller.latest) is not None and status.role == _LEADER and node.child.alive
        ]
        return max(leaders, key=lambda candidate: candidate[0])[1] if leaders else None

    def _find_node(self, text: str) -> _DevNode | None:
        if matches := [node for node in self._nodes if node.layout.name == text]:
            return matches[0]
        number = text.removeprefix("node")
        if not number.isdecimal() or not 1 <= int(number) <= len(self._nodes):
            return None
        return self._nodes[int(number) - 1]

    def _kill_node(self, node: _DevNode) -> None:
        node.child.kill()
        node.poller.discard_status()

    def _start_node(self, node: _DevNode) -> None:
        if not node.child.alive:
            _rotate_log(node.layout.log_path)
            node.poller.discard_status()  # the last status is stale, regardless of how the node exited
        node.child.start()
        self._view.show_message(f"{node.layout.name} started, pid {node.child.pid}")

    def _resume_node(self, node: _DevNode) -> None:
        if node.child.state is not ProcessState.PAUSED:
            raise ValueError(f"{node.layout.name} is not paused")
        node.child.resume()

    def _transfer_leadership(self, node: _DevNode) -> None:
        if self._transfer is not None and self._transfer.is_alive():
            raise ValueError("another leadership transfer is in progress")
        endpoints = [other.layout.endpoint for other in self._nodes_in(node.layout.datacenter) if other.child.alive]
        self._transfer = threading.Thread(
            target=lambda: self._messages.put(_request_transfer(endpoints, node.layout)), name="transfer", daemon=True
        )
        self._transfer.start()

    def _child_processes(self) -> list[ChildProcess]:
        return [*(node.child for node in self._nodes), *self._flow_sources]

    def _shut_down(self) -> None:
        """Stops the flow sources and then the nodes, gracefully and within a time limit. A second signal kills them
        immediately."""
        for node in self._nodes:
            node.poller.close()
        self._try_show_message(f"stopping {len([child for child in self._child_processes() if child.alive])} processes")
        self._stop_children(self._flow_sources, SOURCE_STOP_TIMEOUT_S)
        self._stop_children([node.child for node in self._nodes], STOP_TIMEOUT_S)
        for node in self._nodes:
            node.poller.join()
        if self._forwarder is not None:
            self._forwarder.close()
        try:
            self._view.stop()
        except OSError:
            pass
        _discard_unwritable_output()
        os.close(self._wake_reader)
        os.close(self._wake_writer)

    def _stop_children(self, children: Sequence[ChildProcess], timeout_s: float) -> None:
        """Stops child processes with SIGTERM, escalating to SIGKILL after `timeout_s` or if the user interrupts again.

        A second SIGTERM after `SECOND_SIGTERM_DELAY_S` makes a node exit immediately. The last nodes need it because
        they have no peer to transfer leadership to."""
        started_s, initial_quit_requests = time.monotonic(), self._quit_requests
        sent_second_sigterm = False
        for child in children:
            child.terminate()
        while running := [child for child in children if not child.wait(0)]:
            waited_s = time.monotonic() - started_s
            if waited_s >= SECOND_SIGTERM_DELAY_S and not sent_second_sigterm:
                sent_second_sigterm = True
                for child in running:
                    child.terminate()
            if waited_s >= timeout_s or self._quit_requests > max(initial_quit_requests, 1):
                for child in running:
                    self._try_show_message(f"{child.name} did not exit in time and was killed")
                    child.kill()
            running[0].wait(_EXIT_POLL_S)

    def _try_show_message(self, message: str) -> None:
        try:
            self._view.show_message(message)
        except OSError:  # the terminal was closed
            pass

    @contextmanager
    def _handle_quit_signals(self) -> Iterator[None]:
        def request_quit(_number: int, _frame: FrameType | None) -> None:
            self._quit_requests += 1

        previous_handlers = {number: signal.signal(number, request_quit) for number in _QUIT_SIGNALS}
        previous_wakeup_fd = signal.set_wakeup_fd(self._wake_writer, warn_on_full_buffer=False)
        try:
            yield
        finally:
            signal.set_wakeup_fd(previous_wakeup_fd)
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)


def _start_forwarder(routes: Sequence[ForwardedPort]) -> DatacenterLinkProxy:
    """Starts the TCP proxy that relays `routes` between datacenters, and returns it. Raises `DevError` if a port is in
    use."""
    forwarder = DatacenterLinkProxy(routes)
    try:
        forwarder.start()
    except OSError as error:
        raise DevError(
            f"cannot open a port for a datacenter link: {error.strerror}: stop the process that uses it, "
            "or use --fresh or another --dir"
        ) from error
    return forwarder


def _request_transfer(endpoints: Sequence[str], target: NodeLayout) -> str:
    """Transfers leadership to `target`, and returns the message for the user."""
    target_id = server_id(layout.ADDRESS, target.port)
    try:
        with Client(endpoints) as client:
            if client.cluster.transfer(target_id, timeout_s=TRANSFER_TIMEOUT_S) == target_id:
                return f"{target.name} is now the leader"
        cause = "another node has won the election"
    except RocinanteError as error:
        cause = error.message
    return f"leadership transfer to {target.name} failed: {cause}"


def _describe_crash(child: ChildProcess) -> str:
    """Returns the exit status and last log line of a process that died unexpectedly, or "" for any other process."""
    return f"{child.describe_exit()}: {child.last_log_line()}" if child.state is ProcessState.DIED else ""


def _rocinante_command() -> str:
    """Returns the shortest shell command that runs `rocinante` from the current directory."""
    script = Path(sys.executable).with_name("rocinante")
    if not script.exists():
        return f"{sys.executable} -m rocinante.cli.main"
    return str(script.relative_to(Path.cwd()) if script.is_relative_to(Path.cwd()) else script)


def _is_terminal_closed(error: OSError) -> bool:
    return isinstance(error, BrokenPipeError) or error.errno == 5  # EIO


def _discard_unwritable_output() -> None:
    """Discards buffered output if the terminal was closed. Otherwise the interpreter would retry the write at exit and
    fail with status 120."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            devnull = os.open(os.devnull, os.O_WRONLY)
            os.dup2(devnull, stream.fileno())
            os.close(devnull)


def _rotate_log(log: Path) -> None:
    """Rotates the log file if it exceeds `LOG_BYTES_MAX`, keeping one old log."""
    if log.exists() and log.stat().st_size > LOG_BYTES_MAX:
        log.replace(log.with_suffix(".log.1"))


CAP_NET_RAW: Final = 13
"""Capability number from linux/capability.h."""


def can_capture_packets(status: str | None = None) -> bool:
    """Returns whether this process has the effective capability CAP_NET_RAW. `status` overrides the contents of
    /proc/self/status."""
    text = Path("/proc/self/status").read_text() if status is None else status
    for line in text.splitlines():
        if line.startswith("CapEff:"):
            return bool(int(line.split()[1], 16) >> CAP_NET_RAW & 1)
    return False


def capture_interfaces() -> list[str]:
    """Returns the interfaces to capture on: loopback and the interface of the default route."""
    default = default_interface()
    return ["lo", default] if default and default != "lo" else ["lo"]
