"""Queries the Kubernetes API for the facts that a pod cannot determine by itself.

- *The desired number of replicas of its StatefulSet.* A pod receives the same signal whether it is being scaled down or
  just restarted. Only the StatefulSet tells the two apart, because it is updated before any pod is terminated.
- *Whether the cluster has been bootstrapped.* A node without data may belong to a new cluster or may have lost its
  volume. This flag is stored outside all volumes, in the ConfigMap that has the same name as the StatefulSet.
"""

import json
import os
import re
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple

from rocinante.errors import InvalidArgument, Unavailable
from rocinante.kubernetes import constants
from rocinante.net.http_client import send_request

SERVICE_ACCOUNT_DIR: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
"""The directory in which Kubernetes mounts the pod's namespace, its service account token and the API server's CA
certificate."""
API_HOST_VARIABLE: Final = "KUBERNETES_SERVICE_HOST"
API_PORT_VARIABLE: Final = "KUBERNETES_SERVICE_PORT"
BOOTSTRAPPED_KEY: Final = "begun"
"""The ConfigMap key that marks the cluster as bootstrapped. Its value is the cluster ID."""
_POD_NAME_PATTERN: Final = re.compile(r"(.+)-(\d+)")


class ReplicaRange(NamedTuple):
    """The range of pod ordinals that a StatefulSet should be running."""

    first: int
    number: int

    def keeps_pod(self, ordinal: int) -> bool:
        """Returns whether the pod with this ordinal should remain a cluster member. Scaling to zero replicas only stops
        the cluster and removes no members, because no node would be left to hold the data."""
        return not self.number or self.first <= ordinal < self.first + self.number


def parse_pod_ordinal(pod: str, stateful_set_name: str) -> int | None:
    """Returns the ordinal of a pod of the given StatefulSet, or None if the name does not belong to it."""
    match = _POD_NAME_PATTERN.fullmatch(pod)
    return int(match[2]) if match and match[1] == stateful_set_name else None


class StatefulSetClient:
    """A Kubernetes API client for the StatefulSet of the pod named `pod`. Every method raises Unavailable if the API
    does not respond or rejects the request."""

    def __init__(
        self, pod: str, *, account_dir: Path | None = None, environment: Mapping[str, str] = os.environ
    ) -> None:
        """Creates a client. `account_dir` overrides the directory in which the service account is mounted. Raises
        InvalidArgument if this process is not running in a pod of a StatefulSet."""
        account_dir = account_dir or SERVICE_ACCOUNT_DIR
        match = _POD_NAME_PATTERN.fullmatch(pod)
        if match is None:
            raise InvalidArgument("name", f"{pod!r} is not the name of a StatefulSet pod: expected NAME-0, NAME-1, …")
        self.pod = pod
        self.name = match[1]
        self.ordinal = int(match[2])
        self._account_dir = account_dir
        try:
            self._host, self._port = environment[API_HOST_VARIABLE], int(environment.get(API_PORT_VARIABLE) or 443)
            self._namespace = (account_dir / "namespace").read_text().strip()
        except KeyError, ValueError, OSError:
            raise InvalidArgument(
                "",
                f"not running in a Kubernetes pod with a service account ({API_HOST_VARIABLE}, {account_dir}): "
                "use `rocinante node` instead",
            ) from None

    def fetch_replicas(self) -> ReplicaRange:
        """Returns the range of pod ordinals that the StatefulSet should be running. If the StatefulSet itself is being
        deleted, all pods remain cluster members."""
        resource = self._request("GET", f"apis/apps/v1/namespaces/{self._namespace}/statefulsets/{self.name}")
        if resource is None or resource.get("metadata", {}).get("deletionTimestamp"):
            return ReplicaRange(0, 0)
        spec = resource.get("spec", {})
        return ReplicaRange(int((spec.get("ordinals") or {}).get("start", 0)), int(spec.get("replicas", 1)))

    def is_bootstrapped(self) -> bool:
        """Returns whether the cluster has ever had a leader, according to the ConfigMap."""
        resource = self._request("GET", self._config_map_path)
        if resource is None:
            raise Unavailable(f"ConfigMap {self.name} not found in namespace {self._namespace}")
        return bool((resource.get("data") or {}).get(BOOTSTRAPPED_KEY))

    def mark_bootstrapped(self, cluster_id: str) -> None:
        """Records in the ConfigMap that the cluster has had a leader."""
        if self._request("PATCH", self._config_map_path, {"data": {BOOTSTRAPPED_KEY: cluster_id}}) is None:
            raise Unavailable(f"ConfigMap {self.name} not found in namespace {self._namespace}")

    @property
    def _config_map_path(self) -> str:
        return f"api/v1/namespaces/{self._namespace}/configmaps/{self.name}"

    def _request(self, method: str, path: str, patch: Mapping[str, Any] | None = None) -> dict[str, Any] | None:
        """Sends a request to the Kubernetes API and returns the object in the response, or None if it does not
        exist."""
        body = None if patch is None else json.dumps(patch).encode()
        try:
            # Reread both for every request: the token is rotated, and the CA may be too.
            token = (self._account_dir / "token").read_text().strip()
            context = ssl.create_default_context(cafile=str(self._account_dir / "ca.crt"))
            # Strict verification rejects the CA certificates of some clusters because they lack extensions.
            context.verify_flags &= ~ssl.VERIFY_X509_STRICT
            headers = {"Authorization": f"Bearer {token}", "Accept": "application/json"}
            if body is not None:
                headers["Content-Type"] = "application/merge-patch+json"
            status, response_body = send_request(
                method,
                (self._host, self._port),
                f"/{path}",
                headers=headers,
                tls=context,
                timeout_s=constants.REQUEST_TIMEOUT_S,
                bytes_max=constants.RESPONSE_BYTES_MAX,
                body=body,
            )
            if status == 404:
                return None
            if status != 200:
                raise Unavailable(
                    f"the Kubernetes API rejected {method} /{path}: {status} {_extract_error_message(response_body)}"
                )
            resource = json.loads(response_body)
        except (OSError, ValueError) as error:
            raise Unavailable(f"request to the Kubernetes API failed: {error}") from None
        if not isinstance(resource, dict):
            raise Unavailable(f"the Kubernetes API response for /{path} is not a JSON object")
        return resource


def _extract_error_message(response_body: bytes) -> str:
    """Extracts the message from a Kubernetes Status object, falling back to the start of the raw body."""
    try:
        return str(json.loads(response_body)["message"])
    except ValueError, KeyError, TypeError:
        return response_body[:200].decode(errors="replace")
