"""What a process has to know before it is a node: which controller of the YAML it is, and to which cluster it belongs.

It waits for the first if need be: a host name may give no address of this host yet, because the network, the resolver
or the name's own record is late. Later the name may lead to another address.

A restored cluster has an id of its own. It is made of the YAML's name and datacenter, and of a word that the operator
gave (`lineage`, identity.py); the restore wrote it into the data directories. A node without data, new or wiped, asks
the other nodes of its YAML for it before it makes its directory. It then waits for the leader's snapshot, because a
restored cluster began with data.
"""

from __future__ import annotations

import http.client
import ipaddress
import json
import logging
import signal
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from queue import Empty, SimpleQueue
from threading import Thread
from time import monotonic, sleep
from types import FrameType
from typing import NamedTuple, NoReturn

from rocinante.config import Claim, ClaimError, ClusterConfig, Controller, claim
from rocinante.config.node_lock import is_of_this_host
from rocinante.errors import EXIT_OK
from rocinante.identity import endpoint, format_id, is_ip, is_loopback
from rocinante.net.resolver import RESOLVER
from rocinante.net.tls import Tls
from rocinante.net.tokens import bearer
from rocinante.server.daemon.startup_probe import EarlyRest
from rocinante.server.daemon.systemd import Notifier
from rocinante.server.node import bounds
from rocinante.storage import DirectoryUnavailableError

logger = logging.getLogger(__name__)


def claim_patiently(
    config: ClusterConfig, name: str | None, listen: tuple[str, ...] = (), tls: Tls | None = None
) -> Claim:
    """As `claim`. Raises ClaimError only for reasons that do not pass. SIGTERM and SIGINT end the process.

    Meanwhile probes get an answer, where it is known which controller this is: at the addresses of `listen`, otherwise
    at the host's main address."""
    notifier = Notifier()
    own = config.controller(name) if name else config.controllers[0] if len(config.controllers) == 1 else None
    hosts = listen or (own.listen if own else ())
    with _ending_by_signals(), EarlyRest(own.rest if own else 0, tls, hosts=hosts) as early:
        while True:
            try:
                claimed = claim(config, name, listen, free=early.close)
                break
            except ClaimError as error:
                if not error.may_pass:
                    raise
                if str(error) != early.why:
                    early.why = str(error)
                    logger.warning("not ready, and waiting: %s", error)
                if own is not None:
                    early.open(_others_at(config, own))
                notifier.status(f"not ready: {error}")
                notifier.extend_timeout(bounds.START_EXTEND_S)
            time.sleep(bounds.CLAIM_AGAIN_S)
    _tell_where(config, claimed)
    return claimed


def _others_at(config: ClusterConfig, own: Controller) -> set[str]:
    """The addresses at which other nodes have the same REST port. They may run on this host."""
    others = [each for each in config.controllers if each is not own and each.rest == own.rest]
    # A later answer serves the next look.
    looked = RESOLVER.resolve_all((each.address for each in others if not is_ip(each.address)), bounds.ADDRESS_WAIT_S)
    known = [gives for gives in looked.values() if not isinstance(gives, OSError)]
    return {each.address for each in others}.union(*known, *(each.listen for each in others))


def _tell_where(config: ClusterConfig, claimed: Claim) -> None:
    """Logs on which addresses the node listens, where its own address does not say it."""
    own, listen = claimed.controller.address, claimed.listen
    if listen == (own,):
        return
    logger.info("%s listens on %s", claimed.controller.name, ", ".join(listen))
    is_alone = len(config.controllers) == 1 or is_loopback(own)
    if not is_ip(own) and not is_alone and all(ipaddress.ip_address(each).is_loopback for each in listen):
        logger.warning(
            "%s is %s on this host, where other hosts cannot reach it: correct /etc/hosts, or set `listen`",
            own,
            " and ".join(listen),
        )


class OwnName:
    """Makes a node that listens where its own host name leads follow a new address. It stays at those from before,
    which may come back. The main thread calls `look` all the time."""

    def __init__(self, claimed: Claim, *also: Callable[[str], None]) -> None:
        """`also`: each opens one of the node's ports at a further address. They raise OSError."""
        self._name = claimed.controller.address if claimed.follows_name else ""
        self._open = {(open_at, address) for open_at in also for address in claimed.listen}
        self._also, self._looked_s, self._said = also, time.monotonic(), ""

    def look(self) -> None:
        now_s = time.monotonic()
        if not self._name or now_s - self._looked_s < bounds.ADDRESS_LOOK_S:
            return
        self._looked_s = now_s
        try:
            found = RESOLVER.resolve_now(self._name, bounds.ADDRESS_WAIT_S)  # a later answer serves the next look
        except OSError:
            return
        for address in found:
            missing = [open_at for open_at in self._also if (open_at, address) not in self._open]
            if missing and is_of_this_host(address):
                self._open_all(missing, address)

    def _open_all(self, missing: Sequence[Callable[[str], None]], address: str) -> None:
        try:
            for open_at in missing:
                open_at(address)
                self._open.add((open_at, address))
            said = f"{self._name} is {address} now: the node listens there, too"
        except OSError as error:
            said = f"{self._name} is {address} now, and the node is not reached there: {error.strerror or error}"
        if said != self._said:
            self._said = said
            logger.warning("%s", said)


@contextmanager
def _ending_by_signals() -> Iterator[None]:
    """The first process of a container gets no signal that it does not handle."""

    def end(_number: int, _frame: FrameType | None) -> NoReturn:
        raise SystemExit(EXIT_OK)

    before = {number: signal.signal(number, end) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class Told(NamedTuple):
    """The answer of one other node about its cluster."""

    name: str
    lineage: str


def lineage_of_the_others(config: ClusterConfig, own: Controller, token: str, tls: Tls | None = None) -> str:
    """The lineage of the running cluster; "" where none runs, or where it began empty. `token` is what this node
    presents.

    Raises DirectoryUnavailableError when the answers differ, because nodes from before a restore run beside those from
    after it. It also raises it when a node refuses the token: this node would not know the lineage, and a directory
    with a wrong one is of no use later.
    """
    others = [controller for controller in config.controllers if controller.id != own.id]
    told = _ask_all(config, others, token, tls)
    lineages = {answer.lineage for answer in told}
    if len(lineages) > 1:
        raise DirectoryUnavailableError(_disagreement(told))
    lineage = lineages.pop() if lineages else ""
    if lineage:
        logger.info("%s runs, restored as %r: this node, which has no data, joins it", config.name, lineage)
    return lineage


def _ask_all(config: ClusterConfig, others: Sequence[Controller], token: str, tls: Tls | None) -> list[Told]:
    """The answers that come in time. A thread whose resolver does not answer is left alone."""
    answers: SimpleQueue[Told | DirectoryUnavailableError | None] = SimpleQueue()
    until_s = monotonic() + bounds.LINEAGE_WAIT_S

    def ask(other: Controller) -> None:
        try:
            while (is_known := _is_known(other.address)) is None and monotonic() < until_s - bounds.LINEAGE_TIMEOUT_S:
                sleep(bounds.CLAIM_AGAIN_S)
            answers.put(_ask(config, other, token, tls) if is_known else None)
        except DirectoryUnavailableError as error:
            answers.put(error)

    for other in others:
        Thread(target=ask, args=(other,), name="lineage", daemon=True).start()
    told = []
    try:
        for _ in others:
            answer = answers.get(timeout=max(0.0, until_s - monotonic()))
            if isinstance(answer, DirectoryUnavailableError):
                raise answer
            if answer is not None:
                told.append(answer)
    except Empty:
        pass
    return told


def _is_known(address: str) -> bool | None:
    """Whether a node's address leads anywhere; None while the resolver cannot say."""
    if is_ip(address):
        return True
    try:
        return bool(RESOLVER.resolve_now(address, bounds.LINEAGE_TIMEOUT_S))
    except OSError as error:
        is_late = isinstance(error, TimeoutError) or error.errno == socket.EAI_AGAIN
        return None if is_late else False


def _ask(config: ClusterConfig, other: Controller, token: str, tls: Tls | None) -> Told | None:
    """Returns None where no node answers, or a node of another cluster does: consensus refuses that one later, with a
    reason."""
    connection = _connection(other, tls)
    try:
        try:
            connection.request("GET", "/v1/status", headers=bearer(token))
        except OSError:
            if tls is None or not tls.plain:
                raise
            connection = _connection(other, None)  # a node that does not speak TLS yet
            connection.request("GET", "/v1/status", headers=bearer(token))
        answer = connection.getresponse()
        if answer.status == HTTPStatus.UNAUTHORIZED:
            raise DirectoryUnavailableError(
                f"this node has no data, and {other.name} ({endpoint(other.address, other.rest)}) does not accept its"
                " access token, so that it cannot learn which cluster runs: compare the files of auth.tokenFile"
            )
        status = json.loads(answer.read(bounds.LINEAGE_ANSWER_BYTES_MAX))
        lineage = status.get("lineage", "")
        if isinstance(lineage, str) and status.get("cluster_id") == format_id(config.cluster_id(lineage)):
            return Told(other.name, lineage)
    except (OSError, http.client.HTTPException, ValueError, AttributeError):
        pass
    finally:
        connection.close()
    return None


def _connection(other: Controller, tls: Tls | None) -> http.client.HTTPConnection:
    if tls is None:
        return http.client.HTTPConnection(other.address, other.rest, timeout=bounds.LINEAGE_TIMEOUT_S)
    return http.client.HTTPSConnection(
        other.address, other.rest, timeout=bounds.LINEAGE_TIMEOUT_S, context=tls.web_client
    )


def _disagreement(told: Sequence[Told]) -> str:
    said = ", ".join(
        f"{answer.name} " + (f"was restored as {answer.lineage!r}" if answer.lineage else "was not restored")
        for answer in told
    )
    return (
        f"this node has no data, and the others are of different clusters ({said}): stop those from before the restore "
        "and move their data directories away"
    )
