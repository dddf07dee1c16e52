"""A Kubernetes API server on the loopback interface, whose store is a cluster of Rocinante or of etcd."""

from __future__ import annotations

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

from rocinante.tools.bench.clusters import check_alive, end
from rocinante.tools.bench.worker_pool import Began, until
from rocinante.tools.dev.process import Child
from tests.support.ports import HOST, free_port

TOKEN: Final = "kubernetes-test"
START_S: Final = 240.0
CALL_S: Final = 60.0
_DURATION: Final = re.compile(
    r'^etcd_request_duration_seconds_bucket\{.*?operation="(\w+)".*?le="([^"]+)".*?\} (\S+)$', re.MULTILINE
)
_AGAIN: Final = frozenset({429, 500, 503, 504})

Buckets = dict[str, Counter[float]]
"""Requests to the store by operation and by the upper bound of their time in seconds, cumulative as in Prometheus."""


class ApiServer(Began):
    """Any thread may call it; each has a connection of its own."""

    def __init__(self, program: Path, directory: Path, endpoints: Sequence[str]) -> None:
        self.port = free_port()
        directory.mkdir(parents=True, exist_ok=True)
        tokens, key, public = directory / "tokens.csv", directory / "key.pem", directory / "public.pem"
        tokens.write_text(f'{TOKEN},test,test,"system:masters"\n')
        for command in (
            ["genpkey", "-algorithm", "RSA", "-out", str(key)],
            ["pkey", "-in", str(key), "-pubout", "-out", str(public)],
        ):
            subprocess.run(["openssl", *command], check=True, capture_output=True)
        # The address for the service `kubernetes` may not be a loopback address. Nobody connects to it.
        arguments = [
            f"--etcd-servers={','.join(f'http://{endpoint}' for endpoint in endpoints)}",
            "--etcd-compaction-interval=10s",
            *(f"--bind-address={HOST}", f"--secure-port={self.port}", "--advertise-address=192.0.2.1"),
            *(f"--cert-dir={directory}", f"--token-auth-file={tokens}", "--authorization-mode=RBAC"),
            *(f"--service-account-key-file={public}", f"--service-account-signing-key-file={key}"),
            *("--service-account-issuer=https://kubernetes.default.svc", "--service-cluster-ip-range=10.96.0.0/16"),
            "--endpoint-reconciler-type=none",
        ]
        self._child = Child("kube-apiserver", arguments, directory / "kube-apiserver.log", str(program))
        self._tls = ssl.create_default_context()
        self._tls.check_hostname, self._tls.verify_mode = False, ssl.CERT_NONE  # it has made its certificate itself
        self._local = threading.local()

    def begin(self) -> None:
        self._child.start()
        until(self._is_ready, lambda: f"the API server is ready; it says: {self._child.last_line()}", timeout_s=START_S)

    def close(self) -> None:
        end(self._child)

    def restart(self) -> float:
        """Returns the seconds until it is ready again."""
        self.close()
        began_s = time.monotonic()
        self.begin()
        return time.monotonic() - began_s

    def _is_ready(self) -> bool:
        check_alive(self._child)
        try:
            return self.ask("GET", "/readyz")[0] == 200
        except (OSError, http.client.HTTPException):
            return False

    def ask(self, method: str, path: str, body: object = None) -> tuple[int, Any]:
        """One request: its status, and the answer's JSON or text. Raises OSError or HTTPException without an answer."""
        connection: http.client.HTTPSConnection | None = getattr(self._local, "connection", None)
        if connection is None:
            connection = http.client.HTTPSConnection(HOST, self.port, context=self._tls, timeout=CALL_S)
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
        """The answer's JSON. Asks again while the API server is busy or not there."""
        until_s = time.monotonic() + START_S
        while True:
            try:
                status, answer = self.ask(method, path, body)
            except (OSError, http.client.HTTPException) as error:
                status, answer = 503, str(error)
            # A write that is repeated may have been done already.
            if status < 300 or (method, status) in {("POST", 409), ("DELETE", 404)}:
                return answer
            if status not in _AGAIN or time.monotonic() > until_s:
                raise RuntimeError(f"{method} {path}: {status} {str(answer)[:500]}")
            time.sleep(0.2)

    def watch(self, path: str, revision: str, lasts_s: int) -> Iterator[dict[str, Any]]:
        """The events of a watch that lasts so long."""
        connection = http.client.HTTPSConnection(HOST, self.port, context=self._tls, timeout=lasts_s + CALL_S)
        query = f"?watch=1&resourceVersion={revision}&timeoutSeconds={lasts_s}"
        connection.request("GET", path + query, headers={"Authorization": f"Bearer {TOKEN}"})
        with connection.getresponse() as response:
            if response.status != 200:
                raise OSError(f"{response.status} {response.read(500).decode()}")
            while line := response.readline():
                yield json.loads(line)
        connection.close()

    def store_times(self) -> Buckets:
        """How long the store took, as the API server measures it."""
        found: Buckets = defaultdict(Counter)
        for operation, bound, count in _DURATION.findall(self.call("GET", "/metrics")):
            found[operation][float(bound)] += float(count)  # type: ignore[assignment]
        return found


def quantile_ms(before: Counter[float], after: Counter[float], share: float) -> float:
    """The upper bound of the time that this share of the requests in between took."""
    counts = {bound: after[bound] - before[bound] for bound in sorted(after)}
    least = share * max(counts.values(), default=0)
    return next((1000 * bound for bound, count in counts.items() if count >= least), math.nan)
