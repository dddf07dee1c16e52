"""Compiles and drives the load generator in `generator.c`. Its connections are served only during `run`."""

import ctypes
import math
import select
import subprocess
import tempfile
import time
from collections.abc import Callable
from ctypes import c_bool, c_double, c_int64, c_uint64, c_void_p
from functools import cache
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np

from rocinante.net.constants import STREAM_WINDOW_BYTES
from tests.benchmarks.fleet import flows
from tests.benchmarks.fleet.flows import Layout
from tests.benchmarks.fleet.tls import LIBRARY_NAME
from tests.benchmarks.fleet.wire import TIMEOUT_S, Protocol, RawConnection, Request
from tests.support.seeds import SEED

BALANCERS_MAX: Final = 2_000
BATCH_FLOWS_MAX: Final = 256
"""Keeps a request within HTTP/2's initial window. 200 balancers would need 500,000 flows/s to fill it in 100 ms."""
FLOW_DURATION_S: Final = 0.3
"""The time from the arrival of a flow to its release, in a fleet that releases flows."""
_FAILURE_BYTES: Final = 256
_BINS_PER_S: Final = 10_000
_HISTOGRAM_BINS: Final = 10 * _BINS_PER_S
_POLL_INTERVAL_S: Final = 0.01


class FleetFailure(Exception):
    """The system rejected a request, ended a watch or did not catch up. The fleet cannot be used any further."""


class Counters(ctypes.Structure):
    _fields_ = (
        ("arrived", c_int64),  # flows
        ("confirmed", c_int64),
        ("released", c_int64),
        ("unreleased", c_int64),  # flows whose release is yet to be sent or confirmed
        ("requests", c_int64),  # batches
        ("late", c_int64),  # flows of this measurement that were confirmed too late
        ("late_deliveries", c_int64),
        ("expected", c_int64),  # claims and releases that the sampled watches must receive
        ("delivered", c_int64),
        ("received_bytes", c_int64),  # by all watches
        ("loaded", c_int64),  # watches
        ("reloads", c_int64),
        ("caught_up", c_int64),  # watches that have received a sentinel
        ("last_confirmed", c_int64),  # the number of a flow to the first balancer's port that is never released
        ("claim_latency", c_int64 * _HISTOGRAM_BINS),
        ("lag", c_int64 * _HISTOGRAM_BINS),
        ("failure", ctypes.c_char * _FAILURE_BYTES),  # the reason for the first one
    )


class Templates(NamedTuple):
    """Functions that encode a message with a given number of placeholders, in the order of the C struct."""

    releases: Callable[[int], bytes] | None
    claims: Callable[[int], bytes]
    published_releases: Callable[[int], bytes] | None = None
    published_claims: Callable[[int], bytes] | None = None


class BalancerConnection(NamedTuple):
    """The connection for a balancer's writes, with either its write stream or the headers of its unary calls."""

    connection: RawConnection
    session: int = 0
    stream: int = 0
    release_headers: bytes = b""
    claim_headers: bytes = b""


class _Bytes(ctypes.Structure):
    _fields_ = (("data", ctypes.c_char_p), ("size", ctypes.c_size_t))


def percentile_ms(histogram: Any, fraction: float) -> float:
    """Returns the upper bound of the bin that contains a percentile, or 0 for an empty histogram."""
    totals = np.cumsum(np.frombuffer(histogram, np.int64))
    return 1000 * (1 + int(np.searchsorted(totals, fraction * totals[-1]))) / _BINS_PER_S if totals[-1] else 0.0


@cache
def _load_library() -> ctypes.CDLL:
    definitions = {
        "BALANCERS_MAX": BALANCERS_MAX,
        "BATCH_FLOWS_MAX": BATCH_FLOWS_MAX,
        "BACKENDS": flows.BACKENDS,
        "FIRST_BACKEND_ADDRESS": flows.FIRST_BACKEND_ADDRESS,
        "BACKEND_PLACEHOLDER": flows.BACKEND_PLACEHOLDER,
        "CLIENT_PLACEHOLDER": flows.CLIENT_PLACEHOLDER,
        "MULTIPLIER": flows.MULTIPLIER,
        "INVERSE_MULTIPLIER": f"{pow(flows.MULTIPLIER, -1, 1 << 32)}u",
        "HISTOGRAM_BINS": _HISTOGRAM_BINS,
        "BINS_PER_S": _BINS_PER_S,
        "WINDOW_UPDATE_BYTES": STREAM_WINDOW_BYTES // 2,
        "FAILURE_BYTES": _FAILURE_BYTES,
        "FLOW_DURATION_S": FLOW_DURATION_S,
        **{member.name: member.value for member in (*Protocol, *Layout)},
    }
    with tempfile.TemporaryDirectory() as directory:
        path = f"{directory}/generator.so"
        command = ["cc", "-O2", "-Wall", "-shared", "-fPIC", "-o", path, str(Path(__file__).with_suffix(".c")), "-lm"]
        command.append(f"-l:{LIBRARY_NAME}")
        subprocess.run([*command, *(f"-D{name}={value}" for name, value in definitions.items())], check=True)
        library = ctypes.CDLL(path)
    library.fleet_create.restype = c_void_p
    library.fleet_add_connection.restype = c_void_p
    return library


class LoadGenerator:
    """Simulates balancers, and owns their connections."""

    def __init__(self, templates: Templates, protocol: Protocol, layout: Layout, *, has_releases: bool) -> None:
        self.counters = Counters()
        self._library = _load_library()
        self._buffers: list[bytes] = []
        """Everything that the C code points to."""
        self._connections: dict[RawConnection, c_void_p] = {}
        self._epoll = select.epoll()
        counts = range(BATCH_FLOWS_MAX + 1)
        messages = [encode(count) if encode and count else b"" for encode in templates for count in counts]
        array = (_Bytes * len(messages))(*map(self._share, messages))
        self._fleet = c_void_p(
            self._library.fleet_create(
                ctypes.byref(self.counters),
                self._share(flows.get_marker(layout)),
                array,
                protocol.value,
                layout.value,
                has_releases,
                self._epoll.fileno(),
                SEED,
            )
        )
        if not self._fleet:
            raise MemoryError("cannot allocate the load generator")

    def close(self) -> None:
        for connection in self._connections:
            connection.close()
        self._epoll.close()
        self._library.fleet_free(self._fleet)

    def _share(self, data: bytes) -> _Bytes:
        self._buffers.append(data)
        return _Bytes(data, len(data))

    def _adopt(self, connection: RawConnection) -> c_void_p:
        if connection not in self._connections:
            tls = connection.tls.make_nonblocking() if connection.tls else None
            handle = self._library.fleet_add_connection(
                self._fleet, connection.socket.fileno(), tls, connection.next_stream
            )
            if not handle:
                raise OSError("the load generator cannot take another connection")
            self._connections[connection] = c_void_p(handle)
        return self._connections[connection]

    def add_balancer(self, balancer: BalancerConnection, port: int, sampled_watches: int) -> None:
        """Adds a balancer that claims flows to `port`, each of which `sampled_watches` sampled watches receive."""
        self._library.fleet_add_balancer(
            self._fleet,
            self._adopt(balancer.connection),
            self._share(balancer.release_headers),
            self._share(balancer.claim_headers),
            c_uint64(balancer.session),
            balancer.stream,
            port,
            sampled_watches,
        )

    def start_watch(
        self, connection: RawConnection, request: Request, *, awaits_snapshot: bool, is_sampled: bool
    ) -> None:
        """Sends a watch request. Every watch is read in full, and a sampled one also times each flow."""
        headers = self._share(request.headers)
        body = self._share(request.body)
        self._library.fleet_start_watch(
            self._fleet, self._adopt(connection), headers, body, awaits_snapshot, is_sampled
        )

    def allow_reloads(self) -> None:
        """Lets a mirror whose watch ends load a new snapshot. Otherwise the end of a watch is a failure."""
        self._library.fleet_allow_reloads(self._fleet)

    def repeat_call(self, connection: RawConnection, request: Request, delay_s: float, interval_s: float) -> None:
        headers = self._share(request.headers)
        body = self._share(request.body)
        self._library.fleet_add_timer(
            self._fleet, self._adopt(connection), headers, body, c_double(delay_s), c_double(interval_s)
        )

    def start_measurement(self, late_s: float, late_delivery_s: float) -> None:
        """Restricts the histograms, `late` and `late_deliveries` to the flows that arrive from now on."""
        self._library.fleet_start_measurement(self._fleet, c_double(late_s), c_double(late_delivery_s))

    def send_sentinels(self, balancers: int) -> None:
        """Claims one flow at each of the first balancers. A watch that receives one has received all earlier flows."""
        self._library.fleet_send_sentinels(self._fleet, balancers)

    def run(
        self,
        seconds: float,
        rate: float = 0,
        *,
        is_closed_loop: bool = False,
        late_max: float = math.inf,
        late_deliveries_max: float = math.inf,
    ) -> None:
        """Generates Poisson arrivals of `rate` flows per second, or in a closed loop one flow per response. Returns
        early after `late_max` late claims or `late_deliveries_max` late events. Raises FleetFailure."""
        self._library.fleet_run(
            self._fleet,
            c_double(seconds),
            c_double(rate),
            c_bool(is_closed_loop),
            c_double(late_max),
            c_double(late_deliveries_max),
        )
        if self.counters.failure:
            raise FleetFailure(self.counters.failure.decode())

    def run_until(
        self, condition: Callable[[], bool], description: str, rate: float = 0, timeout_s: float = TIMEOUT_S
    ) -> None:
        deadline_s = time.monotonic() + timeout_s
        while not condition():
            if time.monotonic() > deadline_s:
                raise FleetFailure(f"timed out after {timeout_s:g} s waiting until {description}")
            self.run(_POLL_INTERVAL_S, rate)
