"""A Kubernetes API server on the loopback interface that uses a Rocinante or etcd cluster as its store."""

import http.client
import json
import math
import re
import ssl
import subprocess
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from rocinante.tools.bench.clusters import check_alive, kill_processes
from rocinante.tools.bench.worker_pool import ChildProcessContext, wait_until
from rocinante.tools.dev.process import ChildProcess
from tests.support.ports import HOST, free_port

TOKEN: Final = "kubernetes-test"
START_TIMEOUT_S: Final = 240.0
CALL_TIMEOUT_S: Final = 60.0
_DURATION_BUCKET: Final = re.compile(
    r'^etcd_request_duration_seconds_bucket\{.*?operation="(\w+)".*?le="([^"]+)".*?\} (\S+)$', re.MULTILINE
)
_RETRYABLE_STATUSES: Final = frozenset({429, 500, 503, 504})

LatencyBuckets = dict[str, Counter[float]]
"""Cumulative Prometheus histogram of store request latency, by operation and upper bound in seconds."""


class ApiServer(ChildProcessContext):
    """A kube-apiserver process and its HTTPS client. Thread-safe: each thread uses its own connection."""

    def __init__(self, program: Path, directory: Path, endpoints: Sequence[str]) -> None:
        self.port = free_port()
        directory.mkdir(parents=True, exist_ok=True)
        tokens, key, public_key = directory / "tokens.csv", directory / "key.pem", directory / "public.pem"
        tokens.write_text(f'{TOKEN},test,test,"system:masters"\n')
        for command in (
            ["genpkey", "-algorithm", "RSA", "-out", str(key)],
            ["pkey", "-in", str(key), "-pubout", "-out", str(public_key)],
        ):
            subprocess.run(["openssl", *command], check=True, capture_output=True)
        # The address advertised for the `kubernetes` service must not be a loopback address. Nothing connects to it.
        arguments = [
            f"--etcd-servers={','.join(f'http://{endpoint}' for endpoint in endpoints)}",
            *(f"--bind-address={HOST}", f"--secure-port={self.port}", "--advertise-address=192.0.2.1"),
            *(f"--cert-dir={directory}", f"--token-auth-file={tokens}", "--authorization-mode=RBAC"),
            *(f"--service-account-key-file={public_key}", f"--service-account-signing-key-file={key}"),
            *("--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=10.96.0.0/16"),
            "--endpoint-reconciler-type=none",
        ]
        log = directory / "kube-apiserver.log"
        self._child = ChildProcess("kube-apiserver", [*arguments, "--etcd-compaction-interval=10s"], log, str(program))
        self._restarted_child = ChildProcess("kube-apiserver", arguments, log, str(program))
        self._tls = ssl.create_default_context()
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE  # The certificate is self-signed.
        self._local = threading.local()

    def start_processes(self) -> None:
        self._child.start()
        wait_until(
            self._is_ready,
            lambda: f"the API server is ready; last log line: {self._child.last_log_line()}",
            timeout_s=START_TIMEOUT_S,
        )

    def close(self) -> None:
        kill_processes(self._child)

    def restart(self) -> float:
        """Restarts the API server and returns the seconds until it is ready.

        It then compacts at its default interval of five minutes, because a compaction ends every paginated list that
        began before the previous one."""
        self.close()
        self._child = self._restarted_child
        started_s = time.monotonic()
        self.start_processes()
        return time.monotonic() - started_s

    def _is_ready(self) -> bool:
        check_alive(self._child)
        try:
            return self.send_request("GET", "/readyz")[0] == 200
        except OSError, http.client.HTTPException:
            return False

    def send_request(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """Sends one request and returns the status and the JSON or text body. Raises `OSError` or `HTTPException` if
        there is no response."""
        connection: http.client.HTTPSConnection | None = getattr(self._local, "connection", None)
        if connection is None:
            connection = http.client.HTTPSConnection(HOST, self.port, context=self._tls, timeout=CALL_TIMEOUT_S)
        self._local.connection = None
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": kind}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        with connection.getresponse() as response:
            raw, is_json = response.read(), response.headers.get_content_type() == "application/json"
            status = response.status
        self._local.connection = connection
        return status, json.loads(raw) if is_json else raw.decode()

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Sends a request and returns the response body, retrying while the API server is overloaded or unavailable."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while True:
            try:
                status, response = self.send_request(method, path, body)
            except (OSError, http.client.HTTPException) as error:
                status, response = 503, str(error)
            # A retried write may already have been applied.
            if status < 300 or (method, status) in {("POST", 409), ("DELETE", 404)}:
                return response
            if status not in _RETRYABLE_STATUSES or time.monotonic() > deadline_s:
                raise RuntimeError(f"{method} {path}: {status} {str(response)[:500]}")
            time.sleep(0.2)

    def watch(self, path: str, revision: str, duration_s: int) -> Iterator[dict[str, Any]]:
        """Yields the events of a watch that starts at `revision` and lasts `duration_s` seconds."""
        connection = http.client.HTTPSConnection(
            HOST, self.port, context=self._tls, timeout=duration_s + CALL_TIMEOUT_S
        )
        query = f"?watch=1&resourceVersion={revision}&timeoutSeconds={duration_s}"
        connection.request("GET", path + query, headers={"Authorization": f"Bearer {TOKEN}"})
        with connection.getresponse() as response:
            if response.status != 200:
                raise OSError(f"{response.status} {response.read(500).decode()}")
            while line := response.readline():
                yield json.loads(line)
        connection.close()

    def store_latencies(self) -> LatencyBuckets:
        """Returns the store latency histograms from the API server's metrics."""
        buckets: LatencyBuckets = defaultdict(Counter)
        for operation, bound, count in _DURATION_BUCKET.findall(self.call("GET", "/metrics")):
            buckets[operation][float(bound)] += float(count)  # type: ignore[assignment]
        return buckets


def quantile_ms(before: Counter[float], after: Counter[float], quantile: float) -> float:
    """Returns the upper bound, in milliseconds, of a latency quantile of the requests between two histogram samples."""
    counts = {bound: after[bound] - before[bound] for bound in sorted(after)}
    threshold = quantile * max(counts.values(), default=0)
    return next((1000 * bound for bound, count in counts.items() if count >= threshold), math.nan)
