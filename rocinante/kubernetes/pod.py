"""Runs a pod's node as a child process and handles everything that is specific to Kubernetes.

On startup, the supervisor decides whether the node may bootstrap a new cluster. While the node runs, it maintains the
node's cluster membership (`membership.py`). On SIGTERM, it first removes the node from the cluster if the pod is being
scaled down, and then stops the node as `systemctl stop` would. The process exits when the node does, with the same exit
status."""

from __future__ import annotations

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

from rocinante import limits, protocol_texts
from rocinante.errors import EXIT_OK, EXIT_STORAGE, Unavailable
from rocinante.kubernetes import bounds
from rocinante.kubernetes.membership import Seat, Standing
from rocinante.kubernetes.stateful_set import StatefulSet

logger = logging.getLogger(__name__)

_STOP: Final = (signal.SIGTERM, signal.SIGINT)
FAILED: Final = ".failed"
"""Suffix for a data directory that is no longer used because its disk failed."""


class Pod:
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
        stateful_set: StatefulSet,
        seat: Seat,
        *,
        is_founder: bool,
        data: Callable[[], Path | None],
        status: Callable[[], dict[str, Any] | None],
        renew: Callable[[], None],
        tell_probes: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._command = command
        self._stateful_set = stateful_set
        self._seat = seat
        self._is_founder = is_founder
        self._data = data
        self._status = status
        self._renew = renew
        self._tell_probes = tell_probes
        self._node: subprocess.Popen[bytes] | None = None
        self._stop_signalled = False
        self._reload_signalled = False
        self._noted = False
        """Whether the ConfigMap records that the cluster has been bootstrapped."""
        self._said = ""
        self._woken, self._wake = socket.socketpair()
        """Socket pair for signal wakeups: the signal handler writes a byte to it, as in `server/daemon/main.py`."""

    def run(self) -> int:
        """Starts and supervises the node until it exits or the pod is stopped. Returns the exit status."""
        self._hear_signals()
        try:
            join = self._must_join()
            self._tell_probes("")
            if self._stop_signalled:
                return EXIT_OK
            self._start(join=join)
            return self._supervise()
        finally:
            self._seat.close()

    def _hear_signals(self) -> None:
        for end in (self._woken, self._wake):
            end.setblocking(False)
        signal.set_wakeup_fd(self._wake.fileno(), warn_on_full_buffer=False)
        for number in (*_STOP, signal.SIGHUP, signal.SIGCHLD):
            signal.signal(number, self._on_signal)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # rocinante/cli blocks SIGHUP on startup

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number in _STOP:
            self._stop_signalled = True
        elif number == signal.SIGHUP:
            self._reload_signalled = True

    def _sleep(self, seconds: float) -> None:
        """Sleeps for `seconds` or until a signal arrives."""
        if select.select([self._woken], [], [], seconds)[0]:
            self._woken.recv(limits.KIB)

    def _must_join(self) -> bool:
        """Returns whether the node must join a running cluster if it has no data, instead of bootstrapping one with the
        other nodes in the YAML.

        Nodes that have lost their volumes could mistake each other for a new cluster, so the ConfigMap decides. An
        empty node starts only once the cluster has a leader. It then learns which cluster it belongs to
        (`server/daemon/discovery.py`), and it would not vote before that anyway."""
        if self._data() is not None:
            return True
        while not self._stop_signalled:
            try:
                self._noted = not self._is_founder or self._stateful_set.has_begun()
            except Unavailable as error:
                self._warn("this node has no data, and it is unknown whether the cluster is already bootstrapped", error)
            else:
                if not self._noted:
                    return False
                if self._seat.has_leader():
                    logger.info("this node has no data and the cluster is already bootstrapped; joining it as an empty node")
                    return True
                self._tell_probes("this node has no data, and the existing cluster has no leader")
            self._sleep(bounds.LOOK_S)
        return True

    def _start(self, *, join: bool) -> None:
        self._node = subprocess.Popen([*self._command, *(["--join"] if join else [])], stderr=subprocess.STDOUT)

    @property
    def _running(self) -> subprocess.Popen[bytes]:
        assert self._node is not None, "the node process has not been started"
        return self._node

    def _supervise(self) -> int:
        while True:
            settled = self._noted and self._seat.standing is Standing.VOTER
            self._sleep(bounds.SETTLED_LOOK_S if settled else bounds.LOOK_S)
            if (status := self._running.poll()) is not None:
                if status == EXIT_STORAGE:
                    self._put_aside()
                return _exit_status(status)
            if self._stop_signalled:
                return self._end()
            if self._reload_signalled:
                self._reload_signalled = False
                self._renew()
                self._running.send_signal(signal.SIGHUP)
            self._look()

    def _look(self) -> None:
        own = self._status()
        self._seat.look(own)
        if own is None:
            return
        if own["leader"] and not self._noted:
            try:
                self._stateful_set.note_begun(own["cluster_id"])
                self._noted = True
            except Unavailable as error:
                self._warn("failed to record that the cluster is bootstrapped, will retry", error)
        if _is_out(own) and self._seat.standing in (Standing.LEARNER, Standing.VOTER):
            logger.info("the node was removed from the cluster and has been added again; restarting it")
            self._stop_node()
            self._start(join=True)

    def _end(self) -> int:
        """Leaves the cluster if the pod is being scaled down, then stops the node and returns its exit status."""
        if self._seat.leave():
            # The other nodes may need its vote until they learn of the removal (server/node/consensus/drain.py).
            until_s = time.monotonic() + bounds.LEFT_S
            while time.monotonic() < until_s and (own := self._status()) is not None and not _is_out(own):
                time.sleep(bounds.LOOK_S / 5)
        return self._stop_node()

    def _stop_node(self) -> int:
        self._running.terminate()
        try:
            return _exit_status(self._running.wait(bounds.STOP_S))
        except subprocess.TimeoutExpired:
            self._running.kill()
            return _exit_status(self._running.wait())

    def _put_aside(self) -> None:
        """Moves the data directory aside after a disk failure, so that the node starts empty when Kubernetes restarts
        the pod.

        The contents of the disk cannot be trusted after such a failure. However, if the other nodes have no quorum
        without this one, the data may be the last copy and is left in place."""
        data = self._data()
        if data is None or not self._seat.others_serve():
            logger.error("the disk failed, but the other nodes have no quorum without this one; keeping its data in place")
            return
        aside = data.with_name(f"{data.name}{FAILED}")
        try:
            shutil.rmtree(aside, ignore_errors=True)
            data.rename(aside)
            logger.error("the disk failed; moved the data to %s, and the node will start empty", aside)
        except OSError as error:
            logger.error("the disk failed and the data could not be moved aside: delete the PersistentVolumeClaim, then the pod (%s)", error)  # noqa: TRY400

    def _warn(self, what: str, error: Unavailable) -> None:
        """Logs a warning unless its error repeats the previous one, and reports it to probes until the node has
        started."""
        if self._node is None:
            self._tell_probes(f"{what}: {error.message}")
        if self._said != error.message:
            self._said = error.message
            logger.warning("%s: %s", what, error.message)


def _is_out(own: dict[str, Any]) -> bool:
    """Returns whether a node's status shows that it was removed from the cluster."""
    return own["role"] == "not_ready" and protocol_texts.REMOVED in own["not_ready_reason"]


def _exit_status(status: int) -> int:
    """Converts a subprocess return code to a shell-style exit status, which is 128 plus the signal number for a killed
    process."""
    return status if status >= 0 else 128 - status
