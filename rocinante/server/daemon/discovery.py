"""Startup discovery: determines which configured node this process is, and which cluster it belongs to.

Identifying the node may require waiting, because its hostname may not resolve to a local address until the network, the
resolver or the DNS record is ready. The name may also resolve to a different address later.

A restored cluster has its own ID, derived from the cluster name and datacenter in the YAML and from a label chosen by
the operator (`lineage`, see identity.py). The restore writes it to the data directories. A node without data, whether
new or wiped, queries the other configured nodes for the lineage before it creates its directory. It then waits for the
leader's snapshot, because a restored cluster does not start empty."""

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
    """Claims a configured node for this process like `claim`, retrying on transient errors. Raises `ClaimError` only
    for permanent ones. SIGTERM and SIGINT exit the process.

    While it waits, health probes are served if it is known which node this is: on the `listen` addresses, or else on
    the host's primary address."""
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
                    logger.warning("not ready, retrying: %s", error)
                if own is not None:
                    early.open(_others_at(config, own))
                notifier.status(f"not ready: {error}")
                notifier.extend_timeout(bounds.START_EXTEND_S)
            time.sleep(bounds.CLAIM_AGAIN_S)
    _tell_where(config, claimed)
    return claimed


def _others_at(config: ClusterConfig, own: Controller) -> set[str]:
    """Returns the addresses of the other nodes that use the same REST port and may run on this host."""
    others = [each for each in config.controllers if each is not own and each.rest == own.rest]
    # A lookup that completes after the timeout is used by the next attempt.
    looked = RESOLVER.resolve_all((each.address for each in others if not is_ip(each.address)), bounds.ADDRESS_WAIT_S)
    known = [gives for gives in looked.values() if not isinstance(gives, OSError)]
    return {each.address for each in others}.union(*known, *(each.listen for each in others))


def _tell_where(config: ClusterConfig, claimed: Claim) -> None:
    """Logs the listen addresses if they differ from the node's configured address, and warns if they are only loopback
    addresses."""
    own, listen = claimed.controller.address, claimed.listen
    if listen == (own,):
        return
    logger.info("%s is listening on %s", claimed.controller.name, ", ".join(listen))
    is_alone = len(config.controllers) == 1 or is_loopback(own)
    if not is_ip(own) and not is_alone and all(ipaddress.ip_address(each).is_loopback for each in listen):
        logger.warning(
            "%s resolves to %s on this host, which other hosts cannot reach: fix /etc/hosts or set `listen`",
            own,
            " and ".join(listen),
        )


class OwnName:
    """Adds listeners when the node's own hostname starts resolving to a new address. Existing listeners stay open,
    because their addresses may return. The main thread calls `poll` continually."""

    def __init__(self, claimed: Claim, *also: Callable[[str], None]) -> None:
        """Creates the watcher. Each of `openers` opens one of the node's ports on an additional address, and may raise
        `OSError`."""
        self._name = claimed.controller.address if claimed.follows_name else ""
        self._open = {(open_at, address) for open_at in also for address in claimed.listen}
        self._also, self._looked_s, self._said = also, time.monotonic(), ""

    def look(self) -> None:
        now_s = time.monotonic()
        if not self._name or now_s - self._looked_s < bounds.ADDRESS_LOOK_S:
            return
        self._looked_s = now_s
        try:
            found = RESOLVER.resolve_now(self._name, bounds.ADDRESS_WAIT_S)  # a result that arrives late is used by the next poll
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
            said = f"{self._name} now resolves to {address}; listening on that address as well"
        except OSError as error:
            said = f"{self._name} now resolves to {address}, but the node cannot listen there: {error.strerror or error}"
        if said != self._said:
            self._said = said
            logger.warning("%s", said)


@contextmanager
def _ending_by_signals() -> Iterator[None]:
    """Exits the process on SIGTERM or SIGINT within the `with` block. Explicit handlers are needed because PID 1 of a
    container does not receive unhandled signals."""

    def end(_number: int, _frame: FrameType | None) -> NoReturn:
        raise SystemExit(EXIT_OK)

    before = {number: signal.signal(number, end) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


class Told(NamedTuple):
    """The cluster lineage reported by one peer."""

    name: str
    lineage: str


def lineage_of_the_others(config: ClusterConfig, own: Controller, token: str, tls: Tls | None = None) -> str:
    """Queries the other nodes for the lineage of the running cluster. Returns "" if no cluster is running or it was not
    restored from a backup. This node authenticates with `token`.

    Raises `DirectoryUnavailableError` if the responses differ, which means that nodes from before and after a restore
    are both running. Also raises it if a node rejects the token, because the lineage would be unknown and a directory
    created with the wrong one is unusable."""
    others = [controller for controller in config.controllers if controller.id != own.id]
    told = _ask_all(config, others, token, tls)
    lineages = {answer.lineage for answer in told}
    if len(lineages) > 1:
        raise DirectoryUnavailableError(_disagreement(told))
    lineage = lineages.pop() if lineages else ""
    if lineage:
        logger.info("cluster %s was restored with lineage %r; this node has no data and will join it", config.name, lineage)
    return lineage


def _ask_all(config: ClusterConfig, others: Sequence[Controller], token: str, tls: Tls | None) -> list[Told]:
    """Queries all peers concurrently and returns the responses that arrive before the timeout. A thread that is blocked
    in the resolver is abandoned."""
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
    """Returns whether a node's address resolves, or None if the resolver is temporarily unavailable."""
    if is_ip(address):
        return True
    try:
        return bool(RESOLVER.resolve_now(address, bounds.LINEAGE_TIMEOUT_S))
    except OSError as error:
        is_late = isinstance(error, TimeoutError) or error.errno == socket.EAI_AGAIN
        return None if is_late else False


def _ask(config: ClusterConfig, other: Controller, token: str, tls: Tls | None) -> Told | None:
    """Queries one peer for its lineage. Returns None if it does not respond or belongs to another cluster. In the
    latter case, the consensus layer rejects the peer later and reports the reason."""
    connection = _connection(other, tls)
    try:
        try:
            connection.request("GET", "/v1/status", headers=bearer(token))
        except OSError:
            if tls is None or not tls.plain:
                raise
            connection = _connection(other, None)  # the peer may not have TLS enabled yet
            connection.request("GET", "/v1/status", headers=bearer(token))
        answer = connection.getresponse()
        if answer.status == HTTPStatus.UNAUTHORIZED:
            raise DirectoryUnavailableError(
                f"this node has no data and cannot identify the running cluster, because {other.name} ({endpoint(other.address, other.rest)}) rejected its access token: compare the auth.tokenFile files of both nodes"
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
        f"this node has no data, and its peers belong to different clusters ({said}): stop the nodes that predate the restore and move their data directories away"
    )
