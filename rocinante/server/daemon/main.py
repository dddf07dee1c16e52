"""The node process. `rocinante node` calls `run`.

The process claims a configured node, opens its storage, starts the servers and threads, notifies systemd, and waits for
a signal. SIGTERM and SIGINT trigger a graceful shutdown: the node transfers leadership, finishes in-flight requests,
closes, and exits with status 0. A second such signal terminates the process immediately. SIGHUP reloads the
configuration."""

from __future__ import annotations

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
from typing import Final

from rocinante import limits, native
from rocinante.config import (
    AuditTarget,
    Claim,
    ClaimError,
    ClusterConfig,
    GrpcTransport,
    StorageEngine,
    TlsOptions,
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
from rocinante.gc_tuning import spare_present_objects
from rocinante.identity import format_id
from rocinante.log_queue import queued_output
from rocinante.net.listen import DESCRIPTORS, raise_limit
from rocinante.net.protocol_detect import Door
from rocinante.net.tls import Tls
from rocinante.server.api.grpc.server import GrpcServer
from rocinante.server.api.rest import RestServer
from rocinante.server.auth.access_file import read_access
from rocinante.server.auth.policy_store import AccessKeyring
from rocinante.server.daemon.discovery import OwnName, claim_patiently, lineage_of_the_others
from rocinante.server.daemon.reload import Reloading
from rocinante.server.daemon.startup_probe import EarlyRest
from rocinante.server.daemon.systemd import Fields, JournalHandler, Notifier, journal_handler
from rocinante.server.node import bounds, fatal
from rocinante.server.node.backup_metrics import backup_metrics
from rocinante.server.node.bootstrap import Opened, open_node
from rocinante.server.node.health import Activity, Scope, thread_alarm
from rocinante.server.node.node import Node
from rocinante.server.node.persistence.data_directory import settle
from rocinante.storage import DirectoryUnavailableError, found_identity, unusable
from rocinante.storage.leveldb import start_background_thread
from rocinante.version import __version__

logger = logging.getLogger(__name__)


_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
"""`mallopt` parameter numbers from glibc's malloc.h."""


def _tls(options: TlsOptions) -> Tls | None:
    """Loads the TLS certificates, or returns None if TLS is not configured. Raises `ConfigError`."""
    return None if options.files is None else Tls(options.files, plain=options.plain)


def setup_logging(level: str) -> JournalHandler | None:
    """Configures logging and returns the journal handler, if any. If stderr is connected to the systemd journal,
    records go there with structured fields. Otherwise they go to stderr with a timestamp."""
    handler = journal_handler()
    if handler is not None:
        logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
    else:
        form = "%(asctime)s %(levelname)-7s %(name)s: %(message)s"
        logging.basicConfig(level=level.upper(), format=form, stream=sys.stderr, force=True)
    logging.getLogger("waitress").setLevel(logging.WARNING)  # waitress logs every client that disconnects from a stream
    return handler


@queued_output("stderr")
def run(
    config_path: Path,
    name: str | None = None,
    data_dir: Path | None = None,
    *,
    join: bool = False,
    listen: tuple[str, ...] = (),
) -> int:
    """Runs a node until it is asked to stop, and returns the exit status. Errors are printed to stderr as plain lines.
    `listen` overrides the listen addresses in the configuration file."""
    try:
        config, warnings = load_config(config_path)
        keyring = AccessKeyring(*read_access(config.auth))
        keyring.audit.adopt(to_log=config.auth.audit is AuditTarget.LOG, file=config.auth.audit_file)
        tls = _tls(config.tls)
    except ConfigError as error:
        print(*(f"rocinante: {problem}" for problem in error.problems), sep="\n", file=sys.stderr)
        return EXIT_USAGE
    journal = setup_logging(config.log.level)
    for warning in warnings:
        logger.warning("%s", warning)
    raise_limit()
    if problem := DESCRIPTORS.limit_problem:
        print(f"rocinante: {problem}", file=sys.stderr)
        return EXIT_TEMPORARY
    try:
        with (
            claim_patiently(config, name, listen, tls) as claimed,
            EarlyRest(claimed.controller.rest, tls, "the node is starting", claimed.listen) as early,
        ):
            early.open()
            daemon = Daemon(config_path, config, claimed, early, data_dir, keyring, join=join, journal=journal, tls=tls)
            return daemon.run()
    except ClaimError as error:
        print(f"rocinante: {error}", file=sys.stderr)
        return EXIT_FAILED


@dataclass(eq=False)
class Daemon:
    """Manages a node process from startup through signal handling to shutdown."""

    config_path: Path
    config: ClusterConfig
    claimed: Claim
    early: EarlyRest
    data_dir: Path | None
    keyring: AccessKeyring
    _: KW_ONLY
    join: bool
    journal: JournalHandler | None = None
    tls: Tls | None = None

    def __post_init__(self) -> None:
        self._controller = self.claimed.controller
        if self.tls is not None:
            self.tls.address = self._controller.address
        self._notifier = Notifier()
        self._name_lines()
        self._woken, self._wake = socket.socketpair()
        """Socket pair to which the low-level signal handler writes a byte to wake the main thread. A Python handler
        could deadlock while the main thread waits on an `Event`."""
        self._stop_signalled = self._reload_signalled = False
        self._extended_at = 0.0
        self._directory: Path | None = None
        """The node's data directory, or None with in-memory storage."""

    def run(self) -> int:
        keep_large_buffers()
        for end in (self._woken, self._wake):
            end.setblocking(False)
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._on_signal)
        # SIGHUP may have been blocked since process start, by rocinante/cli or by the parent process.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})
        controller = self._controller
        logger.info(
            "Rocinante %s, %s of %s/%s, id %s, gRPC %s, REST %s",
            __version__,
            controller.name,
            self.config.name,
            self.config.datacenter,
            format_id(controller.id),
            controller.endpoint,
            controller.rest_endpoint,
        )
        if not native.in_use:
            logger.info("C extension not in use, so flow processing will be slower: %s", native.why_not)
        if self.config.storage.engine is StorageEngine.MEMORY:
            logger.warning("using in-memory storage: nothing is written to disk, and the node loses all its data on restart")
        try:
            node = self._make()
        except DirectoryUnavailableError as error:
            print(f"rocinante: {error}", file=sys.stderr)
            return EXIT_TEMPORARY
        except DataDirectoryError as error:
            print(f"rocinante: {error}", file=sys.stderr)
            return EXIT_DATA
        except StorageError as error:
            print(f"rocinante: {error}", file=sys.stderr)
            return EXIT_STORAGE
        spare_present_objects()
        sys.setswitchinterval(bounds.SWITCH_S)
        return self._serve(node)

    def _make(self) -> Node:
        """Creates the node from its stored data. Raises `DataDirectoryError`, or `StorageError` if the disk fails."""
        opened = self._open()
        try:
            node = Node(self.config, self._controller, opened, keyring=self.keyring, tls=self.tls)
        except (OSError, StorageError) as error:
            opened.engine.abandon()
            raise unusable(self._directory or Path(), error) from error
        opened.loaded.entries.clear()  # the node holds its own references and frees the entries when it can
        return node

    def _open(self) -> Opened:
        """Locates the data directory and loads the node's startup state. Raises `DataDirectoryError`, or `StorageError`
        if the disk fails."""
        config, controller = self.config, self._controller
        if config.storage.engine is StorageEngine.MEMORY:
            return open_node(config, controller, Path(), join=self.join, progress=self._progress, lineage="")
        start_background_thread()
        place = settle(config, controller, self.data_dir)
        found = found_identity(place.path)
        lineage = found.lineage if found else ""
        if found is None:
            lineage = lineage_of_the_others(config, controller, self.keyring.tokens.presented, self.tls)
        join = self.join or bool(lineage)  # a restored cluster does not start empty
        opened = open_node(config, controller, place.path, join=join, progress=self._progress, lineage=lineage)
        try:
            place.remember()
        except OSError as error:
            logger.warning("cannot write to %s: %s", place.path, error.strerror)
        self._directory = place.path
        return opened

    def _name_lines(self, node: Node | None = None) -> None:
        """Sets the structured fields that are attached to this node's journal records."""
        if self.journal is None:
            return
        own = {"NODE": self._controller.name, "CLUSTER": self.config.name, "DATACENTER": self.config.datacenter}

        def fields() -> Fields:
            if node is None:
                return own
            status = node.replica.driver.beat.status
            leader = node.replica.membership.name_of(status.leader) if status.leader else ""
            now: Fields = {"ROLE": status.role.public, "TERM": status.term, "LEADER": leader, "COMMIT": status.commit}
            return {**own, **now}

        self.journal.fields = fields

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        """Records a signal for the main thread to act on. A second stop signal terminates the process immediately."""
        if number == signal.SIGHUP:
            self._reload_signalled = True
        elif self._stop_signalled:
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
        else:
            self._stop_signalled = True

    def _progress(self, what: str, done: int, total: int) -> None:
        now = time.monotonic()
        if now - self._extended_at < bounds.START_EXTEND_S / 10 and done < total:
            return
        if self._extended_at:
            logger.info("%s: %d of %d", what, done, total)
        self._extended_at = now
        self._notifier.extend_timeout(bounds.START_EXTEND_S)
        self.early.why = f"{what}, {done} of {total}"
        self._notifier.status(f"not ready: {self.early.why}")

    def _serve(self, node: Node) -> int:
        controller = self._controller
        server = GrpcServer(
            node,
            host=self.claimed.listen,
            port=controller.port,
            of_nodes=node.replica.receiver.methods(),
            keyring=self.keyring,
            lean=self.config.grpc.transport is GrpcTransport.LEAN,
            tls=self.tls,
            door=Door.WAITS,
            thread_name="driver",
        )
        node.replica.switch.server = server
        rest = RestServer(
            node,
            host=self.claimed.listen,
            port=controller.rest,
            wwwroot=controller.wwwroot,
            threads=self.config.rest.threads,
            allowed_hosts=self.config.rest.allowed_hosts,
            metrics_sources=[server.metrics, lambda: backup_metrics(self.config.name, self.config.datacenter)],
            keyring=self.keyring,
            tls=self.tls,
        )
        try:
            server.start()
            rest.serve_methods(server.methods)
            rest.start(self.early.give())
            server.serve_http(rest.take)
        except OSError as error:
            print(f"rocinante: {error.strerror or error}", file=sys.stderr)
            server.stop(0)
            node.engine.abandon()
            return EXIT_FAILED
        if self._directory is not None:
            node.monitor.keep_in(self._directory / "monitoring")
        node.monitor.begin()
        fatal.at_failure(node.fail)
        node.start(server.loop)
        self._name_lines(node)
        self._watch_health(node, rest)
        self._wait_until_ready(node, server)
        self._wait_for_stop(node, server, rest)
        self._stop(node, server, rest)
        return EXIT_OK

    def _watch_health(self, node: Node, rest: RestServer) -> None:
        """Starts the health monitor and the systemd watchdog that depends on it."""
        of_rest = (
            Activity(thread_alarm("the REST event loop"), Scope.PROCESS, rest.loop_checks),
            Activity(thread_alarm("the REST workers"), Scope.CLIENTS, rest.requests_finished, rest.is_saturated),
        )
        node.health.track(str(self._directory or "memory"), of_rest)
        node.health.start()
        self._notifier.start(
            lambda: node.replica.driver.turn, lambda: self._describe(node), lambda: not node.health.verdict.local_stall
        )

    def _wait_until_ready(self, node: Node, server: GrpcServer) -> None:
        while not node.replica.admission.replayed.wait(bounds.READY_POLL_S):
            self._progress("applying the log", node.replica.apply.applied, node.replica.driver.beat.status.commit)
            if self._stop_wanted(node):
                return
        if node.replica.switch.open:
            server.set_serving(True)
        scheme = "https" if self.tls else "http"
        logger.info("ready: the page is at %s://%s/", scheme, self._controller.rest_endpoint)
        self._notifier.status(self._describe(node))
        self._notifier.ready()

    def _stop_wanted(self, node: Node) -> bool:
        return node.stop_asked.is_set() or self._stop_signalled

    def _wait_for_stop(self, node: Node, server: GrpcServer, rest: RestServer) -> None:
        reloading, looked_at = Reloading(self.config_path, self.config, node, server, rest), time.monotonic()
        own_name = OwnName(self.claimed, server.listen_also, rest.listen_also)
        while not self._stop_wanted(node):
            own_name.look()
            sys.setswitchinterval(switch_interval_s(threading.active_count()))
            if select.select([self._woken], [], [], bounds.SIGNAL_POLL_S)[0]:
                self._woken.recv(limits.KIB)
            if self._reload_signalled:
                self._reload_signalled = False
                self._notifier.reloading()
                reloading.reload()
                self._notifier.ready()
            elif time.monotonic() - looked_at >= bounds.TLS_LOOK_S:
                reloading.renew()
            else:
                continue
            looked_at = time.monotonic()

    def _stop(self, node: Node, server: GrpcServer, rest: RestServer) -> None:
        logger.info("stopping")
        self._notifier.stopping()
        node.drain(bounds.DRAIN_TIMEOUT_S)
        server.set_serving(False, "the node is stopping")
        node.replica.snapshotter.take_last(bounds.COMPACT_LAST_S)
        node.leave()
        rest.stop()  # stop REST first, because some of its connections arrived through the gRPC port
        server.stop(bounds.GRPC_STOP_GRACE_S)
        node.monitor.end()
        node.close()
        self.keyring.audit.close()
        logger.info("stopped")

    def _describe(self, node: Node) -> str:
        status = node.replica.driver.beat.status
        reason = node.replica.admission.refusal or node.health.verdict.stall
        leader = node.replica.membership.name_of(status.leader) if status.leader else "none"
        line = f"{status.role.public}, term {status.term}, leader {leader}, commit {status.commit}"
        return f"not ready: {reason}; {line}" if reason else line


def switch_interval_s(threads: int) -> float:
    """Returns the interpreter's switch interval for a process with the given number of threads.

    A thread that waits for the GIL wakes up once per interval. With hundreds of REST streams and a short interval,
    those wakeups consume all CPU time, more threads start waiting, and the node never recovers."""
    return bounds.SWITCH_S + max(0, threads - bounds.SWITCH_THREADS) * bounds.SWITCH_PER_THREAD_S


def keep_large_buffers() -> bool:
    """Configures glibc's allocator to retain large freed buffers, up to `MALLOC_TRIM_THRESHOLD_BYTES` at the top of the
    heap. Returns False if the C library has no such setting (musl), which only makes the node slower.

    By default, a freed buffer of one megabyte is returned to the kernel immediately, and the next one is mapped and
    zeroed page by page. With flow batches, this costs 15% of a node's CPU time."""
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (OSError, AttributeError):
        return False
    mallopt.argtypes, mallopt.restype = (ctypes.c_int, ctypes.c_int), ctypes.c_int
    # Either call also disables glibc's dynamic adjustment of both thresholds.
    kept = mallopt(_M_TRIM_THRESHOLD, bounds.HEAP_KEPT_BYTES) and mallopt(_M_MMAP_THRESHOLD, bounds.HEAP_BUFFER_BYTES)
    return bool(kept)
