"""The node process. `rocinante node` calls `run`.

The process claims a configured node, opens its storage, starts the servers and threads, notifies systemd, and waits for
a signal. SIGTERM and SIGINT trigger a graceful shutdown: the node transfers leadership, finishes in-flight requests,
closes, and exits with status 0. A second such signal terminates the process immediately. SIGHUP reloads the
configuration."""

import ctypes
import logging
import os
import select
import signal
import socket
import sys
import threading
import time
from dataclasses import KW_ONLY, dataclass
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.compiled import describe_interpreted
from rocinante.config import (
    AuditTarget,
    ClusterConfig,
    GrpcTransport,
    NodeLock,
    NodeLockError,
    StorageEngine,
    load_config,
)
from rocinante.errors import (
    EXIT_DATA,
    EXIT_FAILED,
    EXIT_OK,
    EXIT_STORAGE,
    EXIT_TEMPORARY,
    EXIT_USAGE,
    ConfigError,
    DataDirectoryError,
    StorageError,
)
from rocinante.gc_tuning import freeze_existing_objects
from rocinante.identity import format_id, is_loopback
from rocinante.log_queue import queued_output
from rocinante.net.listen import DESCRIPTOR_BUDGET, raise_open_file_limit
from rocinante.net.protocol_detect import AcceptPolicy
from rocinante.net.tls_manager import TlsManager
from rocinante.preload import preload_modules
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.auth.audit import LogFormatter
from rocinante.server.auth.config_checks import require_authentication
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.daemon.credentials import configure_tls, load_credentials
from rocinante.server.daemon.discovery import HostnameWatcher, claim_node_with_retry
from rocinante.server.daemon.lineage import find_lineage_to_join
from rocinante.server.daemon.reload import ConfigReloader
from rocinante.server.daemon.startup_probe import StartupProbeServer
from rocinante.server.daemon.systemd import JournalFields, JournalHandler, SystemdNotifier, create_journal_handler
from rocinante.server.node import constants, fatal
from rocinante.server.node.backup_metrics import collect_backup_metrics
from rocinante.server.node.bootstrap import StartupState, build_node_identity, load_node_storage
from rocinante.server.node.health import MonitoredActivity, ProgressPrerequisite, format_stall_alarm
from rocinante.server.node.node import Node
from rocinante.server.node.persistence.data_directory import resolve_data_directory
from rocinante.storage import DirectoryUnavailableError, classify_startup_error
from rocinante.storage.directory import read_lineage, reinitialize_directory
from rocinante.storage.leveldb import start_background_thread
from rocinante.version import __version__

logger = logging.getLogger(__name__)


_START_AGAIN: Final = -1
"""Takes the place of an exit status when the node has joined another lineage (`lineage.py`)."""
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
"""`mallopt` parameter numbers from glibc's malloc.h."""


def setup_logging(level: str) -> JournalHandler | None:
    """Configures logging and returns the journal handler, if any. If stderr is connected to the systemd journal,
    records go there with structured fields. Otherwise they go to stderr with a timestamp."""
    handler = create_journal_handler()
    if handler is not None:
        logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    else:
        text_handler = logging.StreamHandler(sys.stderr)
        text_handler.setFormatter(LogFormatter("%(asctime)s %(levelname)-7s %(name)s: %(message)s"))
        logging.basicConfig(level=level.upper(), handlers=[text_handler], force=True)
    logging.getLogger("waitress").setLevel(logging.WARNING)  # waitress logs every client that disconnects from a stream
    return handler


class NodeOptions(NamedTuple):
    """The options of `rocinante node`."""

    name: str | None = None
    data_dir: Path | None = None
    join: bool = False
    listen: tuple[str, ...] = ()
    """Overrides the listen addresses in the configuration file."""
    is_supervised: bool = False


def run(config_path: Path, options: NodeOptions) -> int:
    """Runs a node until a stop is requested, and returns the exit status. Prints errors to stderr as plain lines."""
    status = _run_once(config_path, options)
    if status == _START_AGAIN:
        # The process keeps its ID, so that a supervisor notices nothing.
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])
    return status


@queued_output("stderr")
def _run_once(config_path: Path, options: NodeOptions) -> int:
    try:
        config, warnings = load_config(config_path)
        load_credentials(config_path, config, policy_store := PolicyStore())
        policy_store.audit.configure(to_log=config.auth.audit is AuditTarget.LOG, file=config.auth.audit_file)
        tls = TlsManager(files) if (files := config.tls_files) else None
    except ConfigError as error:
        return _report_config_error(error)
    if tls is not None:
        configure_tls(tls, config, policy_store)
    journal = setup_logging(config.log.level)
    for warning in warnings:
        logger.warning("%s", warning)
    preload_modules()
    raise_open_file_limit()
    if problem := DESCRIPTOR_BUDGET.limit_error:
        print(f"rocinante: {problem}", file=sys.stderr)
        return EXIT_TEMPORARY
    try:
        with (
            claim_node_with_retry(config, options.name, options.listen, tls) as node_claim,
            StartupProbeServer(node_claim.node.rest, tls, "the node is starting", node_claim.listen) as probe_server,
        ):
            require_authentication(config_path, config, node_claim.listen)
            probe_server.open()
            policy_store.is_exposed = not all(map(is_loopback, node_claim.listen))
            daemon = NodeDaemon(
                config_path, config, node_claim, probe_server, options, policy_store, journal=journal, tls=tls
            )
            return daemon.run()
    except NodeLockError as error:
        print(f"rocinante: {error}", file=sys.stderr)
        return EXIT_FAILED
    except ConfigError as error:
        return _report_config_error(error)


def _report_config_error(error: ConfigError) -> int:
    print(*(f"rocinante: {problem}" for problem in error.problems), sep="\n", file=sys.stderr)
    return EXIT_USAGE


@dataclass(eq=False)
class NodeDaemon:
    """Manages a node process from startup through signal handling to shutdown."""

    config_path: Path
    config: ClusterConfig
    node_claim: NodeLock
    probe_server: StartupProbeServer
    options: NodeOptions
    policy_store: PolicyStore
    _: KW_ONLY
    journal: JournalHandler | None = None
    tls: TlsManager | None = None

    def __post_init__(self) -> None:
        self._node_config = self.node_claim.node
        if self.tls is not None:
            self.tls.address = self._node_config.address
        self._notifier = SystemdNotifier()
        self._set_journal_fields()
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        """Socket pair to which the low-level signal handler writes a byte to wake the main thread. A Python handler
        could deadlock while the main thread waits on an `Event`."""
        self._stop_signaled = self._reload_signaled = False
        self._timeout_extended_at = 0.0
        self._directory: Path | None = None
        """The node's data directory, or None with in-memory storage."""

    def run(self) -> int:
        tune_allocator()
        for wakeup_socket in (self._wakeup_reader, self._wakeup_writer):
            wakeup_socket.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(signum, self._on_signal)
        # SIGHUP may have been blocked since process start, by rocinante/cli or by the parent process.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
        node_config = self._node_config
        logger.info(
            "Rocinante %s, %s of %s/%s, id %s, gRPC %s, REST %s",
            __version__,
            node_config.name,
            self.config.name,
            self.config.datacenter,
            format_id(node_config.id),
            node_config.endpoint,
            node_config.rest_endpoint,
        )
        if interpreted := describe_interpreted():
            logger.warning("%s", interpreted)
        if self.config.storage.engine is StorageEngine.MEMORY:
            logger.warning(
                "using in-memory storage: nothing is written to disk, and the node loses all its data on restart"
            )
        try:
            node = self._create_node()
        except DirectoryUnavailableError as error:
            print(f"rocinante: {error}", file=sys.stderr)
            return EXIT_TEMPORARY
        except DataDirectoryError as error:
            print(f"rocinante: {error}", file=sys.stderr)
            return EXIT_DATA
        except StorageError as error:
            print(f"rocinante: {error}", file=sys.stderr)
            return EXIT_STORAGE
        freeze_existing_objects()
        sys.setswitchinterval(constants.GIL_SWITCH_INTERVAL_S)
        return self._serve(node)

    def _create_node(self) -> Node:
        """Creates the node from its stored data. Raises `DataDirectoryError`, or `StorageError` if the disk fails."""
        startup_state = self._open_storage()
        try:
            node = Node(
                self.config,
                self._node_config,
                startup_state,
                policy_store=self.policy_store,
                tls=self.tls,
                is_supervised=self.options.is_supervised,
            )
        except (OSError, StorageError) as error:
            startup_state.engine.abort_startup()
            raise classify_startup_error(self._directory or Path(), error) from error
        startup_state.loaded.entries.clear()  # the node holds its own references and frees the entries when it can
        return node

    def _open_storage(self) -> StartupState:
        """Locates the data directory and loads the node's startup state. Raises `DataDirectoryError`, or `StorageError`
        if the disk fails."""
        config, node_config = self.config, self._node_config
        join = self.options.join
        if config.storage.engine is StorageEngine.MEMORY:
            return load_node_storage(
                config, node_config, Path(), join=join, progress=self._report_startup_progress, lineage=""
            )
        start_background_thread()
        data_directory = resolve_data_directory(config, node_config, self.options.data_dir)
        lineage = read_lineage(data_directory.path)
        join = join or bool(lineage)  # a restored cluster does not start empty
        startup_state = load_node_storage(
            config, node_config, data_directory.path, join=join, progress=self._report_startup_progress, lineage=lineage
        )
        try:
            data_directory.record_directory_name()
        except OSError as error:
            logger.warning("cannot write to %s: %s", data_directory.path, error.strerror)
        self._directory = data_directory.path
        return startup_state

    def _set_journal_fields(self, node: Node | None = None) -> None:
        """Sets the structured fields that are attached to this node's journal records."""
        if self.journal is None:
            return
        static_fields = {
            "NODE": self._node_config.name,
            "CLUSTER": self.config.name,
            "DATACENTER": self.config.datacenter,
        }

        def build_journal_fields() -> JournalFields:
            if node is None:
                return static_fields
            status = node.replica.driver.published.status
            leader = node.replica.membership.get_member_name(status.leader) if status.leader else ""
            raft_fields: JournalFields = {
                "ROLE": status.role.public_name,
                "TERM": status.term,
                "LEADER": leader,
                "COMMIT": status.commit,
            }
            return {**static_fields, **raft_fields}

        self.journal.fields = build_journal_fields

    def _on_signal(self, signum: int, _frame: FrameType | None) -> None:
        """Records a signal for the main thread to act on. A second stop signal terminates the process immediately."""
        if signum == signal.SIGHUP:
            self._reload_signaled = True
        elif self._stop_signaled:
            signal.signal(signum, signal.SIG_DFL)
            os.kill(os.getpid(), signum)
        else:
            self._stop_signaled = True

    def _report_startup_progress(self, phase: str, done: int, total: int) -> None:
        now = time.monotonic()
        if now - self._timeout_extended_at < constants.STARTUP_TIMEOUT_EXTENSION_S / 10 and done < total:
            return
        if self._timeout_extended_at:
            logger.info("%s: %d of %d", phase, done, total)
        self._timeout_extended_at = now
        self._notifier.extend_timeout(constants.STARTUP_TIMEOUT_EXTENSION_S)
        self.probe_server.reason = f"{phase}, {done} of {total}"
        self._notifier.set_status(f"not ready: {self.probe_server.reason}")

    def _serve(self, node: Node) -> int:
        node_config = self._node_config
        server = GrpcServer(
            node,
            host=self.node_claim.listen,
            port=node_config.port,
            peer_handlers=node.replica.receiver.get_handlers(),
            policy_store=self.policy_store,
            use_builtin_transport=self.config.grpc.transport is GrpcTransport.LEAN,
            tls=self.tls,
            has_peers=self.config.has_peers or len(node.members()[0]) > 1,
            accept_policy=AcceptPolicy.DEFER,
            thread_name="driver",
        )
        node.replica.switch.server = server
        rest = RestServer(
            node,
            host=self.node_claim.listen,
            port=node_config.rest,
            wwwroot=node_config.wwwroot,
            threads=self.config.rest.threads,
            allowed_hosts=self.config.allowed_hosts,
            metrics_sources=[server.metrics, lambda: collect_backup_metrics(self.config.name, self.config.datacenter)],
            policy_store=self.policy_store,
            tls=self.tls,
        )
        try:
            server.start()
            rest.set_grpc_methods(server.local_client)
            rest.start(self.probe_server.detach_sockets())
            server.serve_http(rest.adopt_connection)
        except OSError as error:
            print(f"rocinante: {error.strerror or error}", file=sys.stderr)
            server.stop(0)
            node.engine.abort_startup()
            return EXIT_FAILED
        if self._directory is not None:
            node.monitor.attach_directory(self._directory / "monitoring")
        self.policy_store.on_revoked = server.close_revoked_streams
        node.monitor.record_start()
        fatal.register_failure_callback(node.report_failure)
        node.start(server.loop)
        self._set_journal_fields(node)
        self._start_health_checks(node, rest)
        self._wait_until_ready(node, server)
        lineage = self._wait_for_stop(node, server, rest)
        if lineage is None:
            logger.info("stopping")
            self._notifier.notify_stopping()
        self._shut_down(node, server, rest)
        return EXIT_OK if lineage is None else self._join_lineage(node, lineage)

    def _join_lineage(self, node: Node, lineage: str) -> int:
        """Prepares the data directory of the stopped node for a cluster with another lineage."""
        if self._directory is not None and not node.replica.has_history:
            try:
                reinitialize_directory(self._directory, build_node_identity(self.config, self._node_config, lineage))
            except (OSError, DataDirectoryError) as error:
                print(f"rocinante: cannot write to {self._directory}: {error}", file=sys.stderr)
                return EXIT_TEMPORARY
        return EXIT_OK if self._stop_signaled else _START_AGAIN

    def _start_health_checks(self, node: Node, rest: RestServer) -> None:
        """Starts the health monitor and the systemd watchdog that depends on it."""
        rest_activities = (
            MonitoredActivity(
                format_stall_alarm("the REST event loop"), ProgressPrerequisite.PROCESS, rest.event_loop_tick_count
            ),
            MonitoredActivity(
                format_stall_alarm("the REST workers"),
                ProgressPrerequisite.CLIENTS,
                rest.requests_finished,
                rest.is_saturated,
            ),
        )
        node.health.register_activities(str(self._directory or "memory"), rest_activities)
        node.health.start()
        self._notifier.start(
            lambda: node.replica.driver.iteration,
            lambda: self._format_systemd_status(node),
            lambda: not node.health.verdict.local_stall,
        )

    def _wait_until_ready(self, node: Node, server: GrpcServer) -> None:
        while not node.replica.admission.replayed.wait(constants.READY_POLL_S):
            self._report_startup_progress(
                "applying the log", node.replica.apply_worker.applied, node.replica.driver.published.status.commit
            )
            if self._is_stop_requested(node):
                return
        if node.replica.switch.may_participate:
            server.set_serving(True)
        scheme = "https" if self.tls else "http"
        logger.info("ready: the page is at %s://%s/", scheme, self._node_config.rest_endpoint)
        self._notifier.set_status(self._format_systemd_status(node))
        self._notifier.notify_ready()

    def _is_stop_requested(self, node: Node) -> bool:
        return node.stop_requested.is_set() or self._stop_signaled

    def _wait_for_stop(self, node: Node, server: GrpcServer, rest: RestServer) -> str | None:
        """Handles signals until the node must stop. Returns the lineage with which it must start again, if any."""
        reloader = ConfigReloader(self.config_path, self.config, self.node_claim.listen, node, rest)
        last_tls_check_at = time.monotonic()
        hostname_watcher = HostnameWatcher(self.node_claim, server.add_listen_address, rest.add_listen_address)
        while not self._is_stop_requested(node):
            if self._directory is not None and (lineage := find_lineage_to_join(node)) is not None:
                logger.info("this node has no data, and starts again to join the cluster with lineage %r", lineage)
                return lineage
            hostname_watcher.poll()
            sys.setswitchinterval(gil_switch_interval_s(threading.active_count()))
            if select.select([self._wakeup_reader], [], [], constants.SIGNAL_POLL_S)[0]:
                self._wakeup_reader.recv(limits.KIB)
            if self._reload_signaled:
                self._reload_signaled = False
                self._notifier.notify_reloading()
                reloader.reload()
                self._notifier.notify_ready()
            elif time.monotonic() - last_tls_check_at >= constants.TLS_POLL_S:
                reloader.reload_certificates()
            else:
                continue
            last_tls_check_at = time.monotonic()
        return None

    def _shut_down(self, node: Node, server: GrpcServer, rest: RestServer) -> None:
        node.drain(constants.DRAIN_TIMEOUT_S)
        server.set_serving(False, "the node is stopping")
        node.replica.snapshotter.take_shutdown_snapshot(constants.FINAL_SNAPSHOT_TIMEOUT_S)
        node.leave()
        rest.stop()  # stop REST first, because some of its connections arrived through the gRPC port
        server.stop(constants.GRPC_STOP_GRACE_S)
        node.monitor.record_stop()
        node.close()
        self.policy_store.audit.close()
        logger.info("stopped")

    def _format_systemd_status(self, node: Node) -> str:
        status = node.replica.driver.published.status
        reason = node.replica.admission.rejection_reason or node.health.verdict.stall
        leader = node.replica.membership.get_member_name(status.leader) if status.leader else "none"
        line = f"{status.role.public_name}, term {status.term}, leader {leader}, commit {status.commit}"
        return f"not ready: {reason}; {line}" if reason else line


def gil_switch_interval_s(threads: int) -> float:
    """Returns the interpreter's switch interval for a process with the given number of threads.

    A thread that waits for the GIL wakes up once per interval. With hundreds of REST streams and a short interval,
    those wakeups consume all CPU time, more threads start waiting, and the node never recovers."""
    return (
        constants.GIL_SWITCH_INTERVAL_S
        + max(0, threads - constants.GIL_SWITCH_THREAD_THRESHOLD) * constants.GIL_SWITCH_PER_THREAD_S
    )


def tune_allocator() -> bool:
    """Configures glibc's allocator to retain large freed buffers, up to `MALLOC_TRIM_THRESHOLD_BYTES` at the top of the
    heap. Returns False if the C library has no such setting (musl), which only makes the node slower.

    By default, a freed buffer of one megabyte is returned to the kernel immediately, and the next one is mapped and
    zeroed page by page. With flow batches, this costs 15% of a node's CPU time."""
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except OSError, AttributeError:
        return False
    mallopt.argtypes, mallopt.restype = (ctypes.c_int, ctypes.c_int), ctypes.c_int
    # Either call also disables glibc's dynamic adjustment of both thresholds.
    succeeded = mallopt(_M_TRIM_THRESHOLD, constants.MALLOC_TRIM_THRESHOLD_BYTES) and mallopt(
        _M_MMAP_THRESHOLD, constants.MALLOC_MMAP_THRESHOLD_BYTES
    )
    return bool(succeeded)
