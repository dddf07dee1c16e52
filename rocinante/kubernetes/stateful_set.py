"""Queries the Kubernetes API for the facts that a pod cannot determine by itself.

- *The desired number of replicas of its StatefulSet.* A pod receives the same signal whether it is being scaled down or
  just restarted. Only the StatefulSet tells the two apart, because it is updated before any pod is terminated.
- *Whether the cluster has been bootstrapped.* A node without data may belong to a new cluster or may have lost its
  volume. The answer is stored outside all volumes, in the ConfigMap that has the same name as the StatefulSet.
"""

from __future__ import annotations

import http.client
import json
import os
import re
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from rocinante.errors import InvalidArgument, Unavailable
from rocinante.kubernetes import bounds

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""The directory in which Kubernetes mounts the pod's namespace, its service account token and the API server's CA
certificate."""
HOST: Final = "KUBERNETES_SERVICE_HOST"
PORT: Final = "KUBERNETES_SERVICE_PORT"
BEGUN: Final = "begun"
"""The ConfigMap key that marks the cluster as bootstrapped. Its value is the cluster ID."""
_POD: Final = re.compile(r"(.+)-(\d+)")


class Replicas(NamedTuple):
    """The range of pod ordinals that a StatefulSet should be running."""

    first: int
    number: int

    def keeps(self, ordinal: int) -> bool:
        """Returns whether the pod with this ordinal should remain a cluster member. Scaling to zero replicas only stops
        the cluster and removes no members, because no node would be left to hold the data."""
        return not self.number or self.first <= ordinal < self.first + self.number


def ordinal_of(pod: str, of: str) -> int | None:
    """Returns the ordinal of a pod of the given StatefulSet, or None if the name does not belong to it."""
    found = _POD.fullmatch(pod)
    return int(found[2]) if found and found[1] == of else None


class StatefulSet:
    """A Kubernetes API client for the StatefulSet of the pod named `pod`. Every method raises Unavailable if the API
    does not respond or rejects the request."""

    def __init__(self, pod: str, *, account: Path | None = None, environment: Mapping[str, str] = os.environ) -> None:
        """Creates a client. `account_dir` overrides the directory in which the service account is mounted. Raises
        InvalidArgument if this process is not running in a pod of a StatefulSet."""
        account = account or ACCOUNT
        found = _POD.fullmatch(pod)
        if found is None:
            raise InvalidArgument("name", f"{pod!r} is not the name of a StatefulSet pod: expected NAME-0, NAME-1, …")
        self.pod, self.name, self.ordinal = pod, found[1], int(found[2])
        self._account = account
        try:
            self._host, self._port = environment[HOST], int(environment.get(PORT) or 443)
            self._namespace = (account / "namespace").read_text().strip()
        except (KeyError, ValueError, OSError):
            raise InvalidArgument(
                "", f"not running in a Kubernetes pod with a service account ({HOST}, {account}): use `rocinante node` instead"
            ) from None

    def replicas(self) -> Replicas:
        """Returns the desired replica range. If the StatefulSet itself is being deleted, every pod counts as kept."""
        found = self._ask("GET", f"apis/apps/v1/namespaces/{self._namespace}/statefulsets/{self.name}")
        if found is None or found.get("metadata", {}).get("deletionTimestamp"):
            return Replicas(0, 0)
        wanted = found.get("spec", {})
        return Replicas(int((wanted.get("ordinals") or {}).get("start", 0)), int(wanted.get("replicas", 1)))

    def has_begun(self) -> bool:
        """Returns whether the cluster has ever had a leader, according to the ConfigMap."""
        found = self._ask("GET", self._record)
        if found is None:
            raise Unavailable(f"ConfigMap {self.name} not found in namespace {self._namespace}")
        return bool((found.get("data") or {}).get(BEGUN))

    def note_begun(self, cluster_id: str) -> None:
        """Records in the ConfigMap that the cluster has had a leader."""
        if self._ask("PATCH", self._record, {"data": {BEGUN: cluster_id}}) is None:
            raise Unavailable(f"ConfigMap {self.name} not found in namespace {self._namespace}")

    @property
    def _record(self) -> str:
        return f"api/v1/namespaces/{self._namespace}/configmaps/{self.name}"

    def _ask(self, method: str, path: str, change: Mapping[str, Any] | None = None) -> dict[str, Any] | None:
        """Sends a request to the Kubernetes API and returns the object in the response, or None if it does not
        exist."""
        body = None if change is None else json.dumps(change)
        try:
            # Reread both for every request: the token is rotated, and the CA may be too.
            token = (self._account / "token").read_text().strip()
            context = ssl.create_default_context(cafile=str(self._account / "ca.crt"))
            # Python 3.13 rejects the CA certificates of some clusters because they lack extensions.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            connection = http.client.HTTPSConnection(self._host, self._port, timeout=bounds.ASK_S, context=context)
            headers = {"Authorization": f"Bearer {token}", "Accept": "application/json"}
            if body is not None:
                headers["Content-Type"] = "application/merge-patch+json"
            try:
                connection.request(method, f"/{path}", body, headers)
                answer = connection.getresponse()
                said = answer.read(bounds.ANSWER_BYTES_MAX)
            finally:
                connection.close()
            if answer.status == 404:
                return None
            if answer.status != 200:
                raise Unavailable(f"the Kubernetes API rejected {method} /{path}: {answer.status} {_reason(said)}")
            found = json.loads(said)
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise Unavailable(f"request to the Kubernetes API failed: {error}") from None
        if not isinstance(found, dict):
            raise Unavailable(f"the Kubernetes API response for /{path} is not a JSON object")
        return found


def _reason(said: bytes) -> str:
    """Extracts the message from a Kubernetes Status object, falling back to the start of the raw body."""
    try:
        return str(json.loads(said)["message"])
    except (ValueError, KeyError, TypeError):
        return said[:200].decode(errors="replace")
