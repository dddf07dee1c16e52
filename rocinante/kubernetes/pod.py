"""Runs a pod's node as a child process and handles everything that is specific to Kubernetes.

On startup, the supervisor decides whether the node may bootstrap a new cluster. While the node runs, it maintains the
node's cluster membership (`membership.py`). On SIGTERM, it first removes the node from the cluster if the pod is being
scaled down, and then stops the node as `systemctl stop` would. The process exits when the node does, with the same exit
status."""

import logging
import select
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FrameType
from typing import Any, Final

from rocinante import limits
from rocinante.error_fragments import NODE_REMOVED
from rocinante.errors import EXIT_OK, EXIT_STORAGE, Unavailable
from rocinante.kubernetes import constants
from rocinante.kubernetes.membership import MembershipState, PodMembership
from rocinante.kubernetes.stateful_set import StatefulSetClient

logger = logging.getLogger(__name__)

_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
FAILED_DIRECTORY_SUFFIX: Final = ".failed"
"""Suffix for a data directory that is no longer used because its disk failed."""


class PodSupervisor:
    """Supervises the node process for the lifetime of one pod.

    - `command` starts the node.
    - `is_founder` is true if the cluster YAML lists the node.
    - `find_data_dir` returns the directory with the node's data, if there is any.
    - `fetch_status` queries the node's status.
    - `refresh_config` is called before SIGHUP is forwarded to the node.
    - `set_probe_reason` responds to probes with the given reason until the node exists. An empty reason stops that.
    """

    def __init__(
        self,
        command: Sequence[str],
        stateful_set: StatefulSetClient,
        membership: PodMembership,
        *,
        is_founder: bool,
        find_data_dir: Callable[[], Path | None],
        fetch_status: Callable[[], dict[str, Any] | None],
        refresh_config: Callable[[], None],
        set_probe_reason: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._command = command
        self._stateful_set = stateful_set
        self._membership = membership
        self._is_founder = is_founder
        self._find_data_dir = find_data_dir
        self._fetch_status = fetch_status
        self._refresh_config = refresh_config
        self._set_probe_reason = set_probe_reason
        self._node: subprocess.Popen[bytes] | None = None
        self._stop_requested = False
        self._reload_requested = False
        self._is_bootstrap_recorded = False
        """Whether the ConfigMap records that the cluster has been bootstrapped."""
        self._last_warning = ""
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        """Socket pair for signal wakeups: the signal handler writes a byte to it, as in `server/daemon/main.py`."""

    def run(self) -> int:
        """Starts and supervises the node until it exits or the pod is stopped. Returns the exit status."""
        self._install_signal_handlers()
        try:
            join = self._must_join_cluster()
            self._set_probe_reason("")
            if self._stop_requested:
                return EXIT_OK
            self._start_node(join=join)
            return self._supervise_node()
        finally:
            self._membership.close()

    def _install_signal_handlers(self) -> None:
        for sock in (self._wakeup_reader, self._wakeup_writer):
            sock.setblocking(False)
        signal.set_wakeup_fd(self._wakeup_writer.fileno(), warn_on_full_buffer=False)
        for signal_number in (*_STOP_SIGNALS, signal.SIGHUP, signal.SIGCHLD):
            signal.signal(signal_number, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # rocinante/cli blocks SIGHUP on startup

    def _on_signal(self, signal_number: int, _frame: FrameType | None) -> None:
        if signal_number in _STOP_SIGNALS:
            self._stop_requested = True
        elif signal_number == signal.SIGHUP:
            self._reload_requested = True

    def _sleep(self, seconds: float) -> None:
        """Sleeps for `seconds` or until a signal arrives."""
        if select.select([self._wakeup_reader], [], [], seconds)[0]:
            self._wakeup_reader.recv(limits.KIB)

    def _must_join_cluster(self) -> bool:
        """Returns whether the node must join a running cluster if it has no data, instead of bootstrapping one with the
        other nodes in the YAML.

        Nodes that have lost their volumes could mistake each other for a new cluster, so the ConfigMap decides. An
        empty node starts only once the cluster has a leader. It then learns which cluster it belongs to
        (`server/daemon/lineage.py`), and it would not vote before that anyway."""
        if self._find_data_dir() is not None:
            return True
        while not self._stop_requested:
            try:
                self._is_bootstrap_recorded = not self._is_founder or self._stateful_set.is_bootstrapped()
            except Unavailable as error:
                self._warn_once(
                    "this node has no data, and it is unknown whether the cluster is already bootstrapped", error
                )
            else:
                if not self._is_bootstrap_recorded:
                    return False
                if self._membership.has_leader():
                    logger.info(
                        "this node has no data and the cluster is already bootstrapped; joining it as an empty node"
                    )
                    return True
                self._set_probe_reason("this node has no data, and the existing cluster has no leader")
            self._sleep(constants.POLL_INTERVAL_S)
        return True

    def _start_node(self, *, join: bool) -> None:
        command = [*self._command, "--supervised", *(["--join"] if join else [])]
        self._node = subprocess.Popen(command, stderr=subprocess.STDOUT)

    @property
    def _node_process(self) -> subprocess.Popen[bytes]:
        assert self._node is not None, "the node process has not been started"
        return self._node

    def _supervise_node(self) -> int:
        while True:
            is_stable = self._is_bootstrap_recorded and self._membership.state is MembershipState.VOTER
            self._sleep(constants.VOTER_POLL_INTERVAL_S if is_stable else constants.POLL_INTERVAL_S)
            if (status := self._node_process.poll()) is not None:
                if status == EXIT_STORAGE:
                    self._quarantine_data()
                return _to_exit_status(status)
            if self._stop_requested:
                return self._shut_down()
            if self._reload_requested:
                self._reload_requested = False
                self._refresh_config()
                self._node_process.send_signal(signal.SIGHUP)
            self._reconcile_membership()

    def _reconcile_membership(self) -> None:
        node_status = self._fetch_status()
        self._membership.reconcile(node_status)
        if node_status is None:
            return
        if node_status["leader"] and not self._is_bootstrap_recorded:
            try:
                self._stateful_set.mark_bootstrapped(node_status["cluster_id"])
                self._is_bootstrap_recorded = True
            except Unavailable as error:
                self._warn_once("failed to record that the cluster is bootstrapped, will retry", error)
        if _is_removed(node_status) and self._membership.state in (MembershipState.LEARNER, MembershipState.VOTER):
            logger.info("the node was removed from the cluster and has been added again; restarting it")
            self._stop_node()
            self._start_node(join=True)

    def _shut_down(self) -> int:
        """Leaves the cluster if the pod is being scaled down, then stops the node and returns its exit status."""
        if self._membership.leave():
            # The other nodes may need its vote until they learn of the removal (server/node/consensus/drain.py).
            deadline_s = time.monotonic() + constants.DRAIN_TIMEOUT_S
            while (
                time.monotonic() < deadline_s
                and (node_status := self._fetch_status()) is not None
                and not _is_removed(node_status)
            ):
                time.sleep(constants.POLL_INTERVAL_S / 5)
        return self._stop_node()

    def _stop_node(self) -> int:
        self._node_process.terminate()
        try:
            return _to_exit_status(self._node_process.wait(constants.STOP_TIMEOUT_S))
        except subprocess.TimeoutExpired:
            self._node_process.kill()
            return _to_exit_status(self._node_process.wait())

    def _quarantine_data(self) -> None:
        """Moves the data directory aside after a disk failure, so that the node starts empty when Kubernetes restarts
        the pod.

        The contents of the disk cannot be trusted after such a failure. However, if the other nodes have no quorum
        without this one, the data may be the last copy and is left in place."""
        data_dir = self._find_data_dir()
        if data_dir is None or not self._membership.peers_have_quorum():
            logger.error(
                "the disk failed, but the other nodes have no quorum without this one; keeping its data in place"
            )
            return
        failed_dir = data_dir.with_name(f"{data_dir.name}{FAILED_DIRECTORY_SUFFIX}")
        try:
            shutil.rmtree(failed_dir, ignore_errors=True)
            data_dir.rename(failed_dir)
            logger.error("the disk failed; moved the data to %s, and the node will start empty", failed_dir)
        except OSError as error:
            logger.error(  # noqa: TRY400
                "the disk failed and the data could not be moved aside: delete the PersistentVolumeClaim, "
                "then the pod (%s)",
                error,
            )

    def _warn_once(self, context: str, error: Unavailable) -> None:
        """Logs a warning unless its error repeats the previous one, and reports it to probes until the node has
        started."""
        if self._node is None:
            self._set_probe_reason(f"{context}: {error.message}")
        if self._last_warning != error.message:
            self._last_warning = error.message
            logger.warning("%s: %s", context, error.message)


def _is_removed(node_status: dict[str, Any]) -> bool:
    """Returns whether a node's status shows that it was removed from the cluster."""
    return (node_status["role"], node_status["not_ready_code"]) == ("not_ready", NODE_REMOVED.code)


def _to_exit_status(status: int) -> int:
    """Converts a subprocess return code to a shell-style exit status, which is 128 plus the signal number for a killed
    process."""
    return status if status >= 0 else 128 - status
