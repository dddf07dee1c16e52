"""Runs the node of a pod as a child process, and takes care of everything that depends on Kubernetes.

At the start it decides whether the node may be one of a new cluster. While the node runs, it keeps the node's place
among the members (`membership.py`). At SIGTERM it first removes the node from the cluster if the pod is scaled away. Then it
stops the node, as `systemctl stop` does. The process ends when the node ends, with the same exit status.
"""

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
"""The end of the name of a data directory that is no longer used because its disk failed."""


class Pod:
    """One run of one pod.

    `command` starts the node; `is_founder`: the cluster YAML names it; `data`: the directory with the node's data, if
    there is any; `status` asks the node for its status; `renew` is called before SIGHUP is passed on.
    `tell_probes` answers probes with a reason while there is no node yet, and stops at an empty one.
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
        """Whether the record says that the cluster has begun."""
        self._said = ""
        self._woken, self._wake = socket.socketpair()
        """The kernel's signal handler writes a byte to it, as in server/daemon/main.py."""

    def run(self) -> int:
        """Returns the exit status."""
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
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGHUP})  # rocinante/cli blocks it at the start

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        if number in _STOP:
            self._stop_signalled = True
        elif number == signal.SIGHUP:
            self._reload_signalled = True

    def _sleep(self, seconds: float) -> None:
        """Waits, or until a signal comes."""
        if select.select([self._woken], [], [], seconds)[0]:
            self._woken.recv(limits.KIB)

    def _must_join(self) -> bool:
        """Whether the node, if it has nothing, waits for a running cluster. Otherwise it begins one with the others of
        the YAML.

        Nodes that lost their volumes could take each other for a new cluster. So the record decides. An empty node
        starts only when the cluster has a leader: it learns then which cluster it is (server/daemon/discovery.py), and until then
        it would give no vote anyway.
        """
        if self._data() is not None:
            return True
        while not self._stop_signalled:
            try:
                self._noted = not self._is_founder or self._stateful_set.has_begun()
            except Unavailable as error:
                self._warn("no data here, and unknown whether the cluster has begun", error)
            else:
                if not self._noted:
                    return False
                if self._seat.has_leader():
                    logger.info("no data here, and the cluster has begun: this node joins it, empty")
                    return True
                self._tell_probes("no data here, and the cluster, which has begun, has no leader")
            self._sleep(bounds.LOOK_S)
        return True

    def _start(self, *, join: bool) -> None:
        self._node = subprocess.Popen([*self._command, *(["--join"] if join else [])], stderr=subprocess.STDOUT)

    @property
    def _running(self) -> subprocess.Popen[bytes]:
        assert self._node is not None, "it was started"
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
                self._warn("not recorded yet that the cluster has begun", error)
        if _is_out(own) and self._seat.standing in (Standing.LEARNER, Standing.VOTER):
            logger.info("the node was removed and is a member again: it starts anew")
            self._stop_node()
            self._start(join=True)

    def _end(self) -> int:
        """Leaves the cluster if the pod does not come back, and stops the node."""
        if self._seat.leave():
            # The others may need its vote until they have the news (server/node/consensus/drain.py).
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
        """After an error of the disk nobody knows what is on it, and Kubernetes starts the pod again. So the next node
        begins empty, if the others serve without this one. Otherwise the data may be the last there is, and stays."""
        data = self._data()
        if data is None or not self._seat.others_serve():
            logger.error("the disk failed, and the other nodes do not serve without this one: its data stays in use")
            return
        aside = data.with_name(f"{data.name}{FAILED}")
        try:
            shutil.rmtree(aside, ignore_errors=True)
            data.rename(aside)
            logger.error("the disk failed: the data is in %s now, and the next start is that of an empty node", aside)
        except OSError as error:
            logger.error("the disk failed: delete the volume's claim, then the pod (%s)", error)  # noqa: TRY400

    def _warn(self, what: str, error: Unavailable) -> None:
        """Logs a reason once, not at every try."""
        if self._node is None:
            self._tell_probes(f"{what}: {error.message}")
        if self._said != error.message:
            self._said = error.message
            logger.warning("%s: %s", what, error.message)


def _is_out(own: dict[str, Any]) -> bool:
    """Whether the node takes no more part because it was removed."""
    return own["role"] == "not_ready" and protocol_texts.REMOVED in own["not_ready_reason"]


def _exit_status(status: int) -> int:
    """As a shell gives it: 128 and the number of a signal."""
    return status if status >= 0 else 128 - status
