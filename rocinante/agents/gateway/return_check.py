"""Tests whether the backends' responses to the return address reach this gateway.

Health checks come from the host's own address, so they pass without that route. A test contacts a backend from both
addresses. It fails if only the host's own gets a response, and so shows nothing about a backend that is down.

The first address of a prefix decides whether the gateway serves. Each round also tests one alias at one backend. A
fault there does not withdraw the gateway. New flows avoid that alias, and the others until they have passed again,
because a route or a filter usually covers several."""

import errno
import select
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import ExitStack, suppress

from rocinante.agents.balancer.readiness import BGP_STOPPED, BgpState
from rocinante.agents.balancer.serving import PASSED, UNKNOWN, Finding, Outcome, get_ip_version
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.return_addresses import split_prefixes
from rocinante.agents.gateway.return_rules import ALIAS_TEST_PRIORITIES, TEST_PRIORITY
from rocinante.agents.half_open import prepare_half_open
from rocinante.backends.flow_planner import Plan
from rocinante.flows import Backend, format_address

Requests = Mapping[Backend, bytes]
"""The datagram for each backend, or b"" to connect with TCP."""


def contact_backends(requests: Requests, test_priority: int = TEST_PRIORITY) -> dict[Backend, bool]:
    """Returns whether each backend has responded to the return address. Omits those that have not responded at all."""
    results: dict[Backend, bool] = {}
    pending = {}
    poller = select.poll()
    with ExitStack() as stack:
        for backend, datagram in requests.items():
            family = socket.AF_INET if len(backend.address) == 4 else socket.AF_INET6
            kind = socket.SOCK_DGRAM if datagram else socket.SOCK_STREAM
            with suppress(OSError):  # there is no route, or no file descriptor
                for priority in (test_priority, 0):
                    sock = stack.enter_context(socket.socket(family, kind | socket.SOCK_NONBLOCK))
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, priority)
                    if not datagram:
                        prepare_half_open(sock)
                    with suppress(BlockingIOError):
                        sock.connect((backend.host, backend.port))
                    if datagram:
                        sock.send(datagram)
                    poller.register(sock, select.POLLIN if datagram else select.POLLOUT)
                    pending[sock.fileno()] = sock, backend, bool(priority)
        deadline_s = time.monotonic() + constants.UPKEEP_TIMEOUT_S
        while pending and (events := poller.poll(max(0.0, 1000 * (deadline_s - time.monotonic())))):
            for descriptor, _ in events:
                poller.unregister(descriptor)
                sock, backend, is_translated = pending.pop(descriptor)
                error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                sock.close()  # before the kernel completes the handshake
                if not error or (error == errno.ECONNREFUSED and not requests[backend]):
                    results[backend] = results.get(backend, False) or is_translated
    return results


class ReturnPathCheck:
    """Tests the backends' hosts in turns, including other datacenters', whose flows may move here."""

    def __init__(
        self, own: Iterable[bytes], contact: Callable[[Requests, int], Mapping[Backend, bool]] = contact_backends
    ) -> None:
        prefixes = split_prefixes(own)
        self._own = {get_ip_version(prefix[0]): prefix[0] for prefix in prefixes}
        self._aliases = deque(
            item for prefix in prefixes for item in zip(prefix[1:], ALIAS_TEST_PRIORITIES, strict=False)
        )
        """Each with the priority that selects it. The first is the next to be tested."""
        self._alias_failures = 0
        self._alias_problems: dict[bytes, str] = {}
        self.avoided: frozenset[bytes] = frozenset()
        """The aliases that new flows must not get."""
        self.tests_aliases = False
        self._contact = contact
        self._failures: dict[Backend, int | None] = {}
        """The consecutive failures of each backend, or None if it was silent. The next one to test comes first."""
        self.duplicates: Sequence[str] = ()
        """The own addresses that another gateway also has. The tests then fail at random."""
        self.bgp = BgpState.UNKNOWN
        self._problem = "the route of the return address has not been tested yet"
        self.finding = Finding.combine(dict.fromkeys(sorted(self._own), UNKNOWN))
        """It fails for a family if no backend's responses arrive."""
        self.has_just_failed = False
        """Whether none arrived in the last round, which is the first sign that the routes have been withdrawn."""

    @property
    def problem(self) -> str:
        return self._describe_duplicate() or self._problem or next(iter(self._alias_problems.values()), "")

    def run_round(self, plan: Plan) -> None:
        requests = self._list_requests(plan)
        failures = {backend: count for backend, count in self._failures.items() if backend in requests}
        due = [*(backend for backend in requests if backend not in failures), *failures]
        due = due[: constants.RETURN_TEST_BACKENDS]
        results = self._contact({backend: requests[backend] for backend in due}, TEST_PRIORITY)
        self.has_just_failed = bool(results) and not any(results.values())
        for backend in due:
            previous = failures.pop(backend, None) or 0
            failures[backend] = None if backend not in results else 0 if results[backend] else previous + 1
        self._failures = failures
        results_by_family = {version: self._judge_family(version) for version in sorted(self._own)}
        self.finding = Finding.combine(results_by_family)
        reasons = (item.reason for item in (self.finding, *results_by_family.values()) if item.reason)
        self._problem = next(reasons, self._problem if self.finding.outcome is Outcome.UNKNOWN else "")
        if self._aliases and self.tests_aliases and requests:
            self._test_alias({backend: requests[backend] for backend in due if results.get(backend)})
        else:
            self._alias_failures, self._alias_problems = 0, {}
            self.avoided = frozenset()

    def _test_alias(self, passed: Requests) -> None:
        """`passed` has the backends that have just responded to a first address."""
        alias, priority = self._aliases[0]
        backends = [backend for backend in passed if len(backend.address) == len(alias)]
        backend = backends[0] if backends else None
        result = None if backend is None else self._contact({backend: passed[backend]}, priority).get(backend)
        if backend is not None and result is False:
            self._alias_failures += 1
            if alias not in self.avoided:
                if self._alias_failures < constants.RETURN_TEST_FAILURES:
                    return
                self.avoided |= {item for item, _ in self._aliases if len(item) == len(alias)}
            self._alias_problems.setdefault(alias, _describe_missing_route(backend, alias))
        elif result:
            self.avoided -= {alias}
            self._alias_problems.pop(alias, None)
        elif self._alias_failures:  # otherwise a family without backends would block the other's tests
            return
        self._aliases.rotate(-1)
        self._alias_failures = 0

    def _judge_family(self, version: int) -> Finding:
        """A result that has passed names a backend that fails while others do not."""
        failures = {item: count for item, count in self._failures.items() if get_ip_version(item.address) == version}
        failed = [backend for backend, count in failures.items() if count and count >= constants.RETURN_TEST_FAILURES]
        has_passed = 0 in failures.values()
        if failed:
            problem = self._describe_failure(min(failed, key=str), is_complete=not has_passed)
            return Finding(Outcome.PASSED if has_passed else Outcome.FAILED, self._describe_duplicate() or problem)
        return PASSED if has_passed or not any(failures.values()) else self.finding.select(version)

    def _list_requests(self, plan: Plan) -> Requests:
        """Chooses one backend of each host, and prefers one that gets new flows."""
        by_host: dict[bytes, tuple[Backend, bytes]] = {}
        for is_target in (True, False):
            for service in plan.values():
                datagram = check.send if (check := service.config.check) and not check.port else b""
                for backend in service.targets if is_target else sorted(service.kept, key=str):
                    if get_ip_version(backend.address) in self._own:
                        by_host.setdefault(backend.address, (backend, datagram))
        return dict(by_host.values())

    def _describe_duplicate(self) -> str:
        for address in self.duplicates:
            return (
                f"another gateway also has the return address {address}, so responses reach the wrong one: "
                "give each gateway its own --return-address"
            )
        return ""

    def _describe_failure(self, backend: Backend, *, is_complete: bool) -> str:
        address = self._own[get_ip_version(backend.address)]
        if is_complete and self.bgp is BgpState.STOPPED:
            return f"withdrawn: {BGP_STOPPED}, so the responses to {format_address(address)} do not reach this host"
        return _describe_missing_route(backend, address)


def _describe_missing_route(backend: Backend, address: bytes) -> str:
    text = format_address(address)
    return (
        f"{backend.host} responds to this host, but not to its return address {text}: "
        f"add a route for {text} or start BGP and rocinante-announce, and allow it in the firewalls"
    )
