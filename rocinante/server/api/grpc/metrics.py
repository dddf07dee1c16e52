"""Request counters and latency histograms of the gRPC server.

Only the server's thread writes them. Any thread may read them, because each number is a single object that is replaced
atomically. The values that a reader sees differ by at most one call. Nothing is allocated per call."""

from typing import Final

from rocinante.formats.histogram import Histogram

LATENCY_BUCKETS_S: Final = (0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the latency histogram, in seconds."""


class MethodMetrics:
    """The metrics of one gRPC method. A call increments `started` and is later recorded with its status code by
    `finish`."""

    __slots__ = ("_latency", "handled", "method", "started")

    def __init__(self, method: str) -> None:
        self.method = method
        self.started = 0
        self.handled: dict[str, int] = {"OK": 0}
        self._latency = Histogram(LATENCY_BUCKETS_S)

    def record_completion(self, code: str, latency_s: float, calls: int = 1) -> None:
        """Records the completion of `calls` calls that had the same status code and latency."""
        handled = self.handled
        handled[code] = handled.get(code, 0) + calls
        self._latency.observe(latency_s, calls)

    def values(self) -> dict[str, float]:
        method, handled = f'method="{self.method}"', dict(self.handled)
        return {
            f"grpc_requests_started_total{{{method}}}": self.started,
            f"grpc_requests_in_flight{{{method}}}": max(0, self.started - sum(handled.values())),
            **{f'grpc_requests_handled_total{{{method},code="{code}"}}': count for code, count in handled.items()},
            **self._latency.samples("grpc_request_duration_seconds", method),
        }


class GrpcServerMetrics:
    """The metrics of all methods of a gRPC server."""

    def __init__(self) -> None:
        self._methods: dict[str, MethodMetrics] = {}
        self.rejected_not_ready = 0
        """The number of calls rejected because the node was not ready."""

    def for_method(self, path: str) -> MethodMetrics:
        """Returns the metrics of the method at `path` (`/package.Service/Method`). The same path always yields the same
        object."""
        return self._methods.setdefault(path, MethodMetrics(path.removeprefix("/")))

    def values(self) -> dict[str, float]:
        """Returns all samples, keyed by Prometheus name without the `rocinante_` prefix and with labels in braces."""
        values: dict[str, float] = {"grpc_requests_refused_not_ready_total": self.rejected_not_ready}
        for method in list(self._methods.values()):
            values.update(method.values())
        return values
