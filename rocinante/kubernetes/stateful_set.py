"""Asks the Kubernetes API what a pod cannot know by itself.

- *How many replicas its StatefulSet shall have.* A pod that ends because of scaling down and one that merely restarts
  get the same signal. Only the StatefulSet tells them apart: it is changed before any pod is ended.
- *Whether the cluster has begun.* A node without data may be one of a new cluster, or one that lost its volume. The
  record is outside of all volumes, in the ConfigMap that has the StatefulSet's name.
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
"""Kubernetes mounts the pod's namespace, its token and the API's authority here."""
HOST: Final = "KUBERNETES_SERVICE_HOST"
PORT: Final = "KUBERNETES_SERVICE_PORT"
BEGUN: Final = "begun"
"""The key in the ConfigMap. Its value is the cluster's id."""
_POD: Final = re.compile(r"(.+)-(\d+)")


class Replicas(NamedTuple):
    """The ordinals of the pods that shall run."""

    first: int
    number: int

    def keeps(self, ordinal: int) -> bool:
        """Whether the pod stays a member. With no replicas at all the cluster only stops: nobody would be left to have
        the data."""
        return not self.number or self.first <= ordinal < self.first + self.number


def ordinal_of(pod: str, of: str) -> int | None:
    """The ordinal of a pod of the StatefulSet `of`; None for any other name."""
    found = _POD.fullmatch(pod)
    return int(found[2]) if found and found[1] == of else None


class StatefulSet:
    """The StatefulSet of this pod, which is called `pod`. Every method raises Unavailable where the API does not answer
    or refuses."""

    def __init__(self, pod: str, *, account: Path | None = None, environment: Mapping[str, str] = os.environ) -> None:
        """`account`: where the service account is mounted, if not in the usual place. Raises InvalidArgument where this
        is not a pod of a StatefulSet."""
        account = account or ACCOUNT
        found = _POD.fullmatch(pod)
        if found is None:
            raise InvalidArgument("name", f"{pod!r} is not a pod of a StatefulSet: expected NAME-0, NAME-1, …")
        self.pod, self.name, self.ordinal = pod, found[1], int(found[2])
        self._account = account
        try:
            self._host, self._port = environment[HOST], int(environment.get(PORT) or 443)
            self._namespace = (account / "namespace").read_text().strip()
        except (KeyError, ValueError, OSError):
            raise InvalidArgument(
                "", f"this is no pod of Kubernetes with a service account ({HOST}, {account}): use `rocinante node`"
            ) from None

    def replicas(self) -> Replicas:
        """The replicas that are wanted now. Where the StatefulSet itself is deleted, every pod counts as kept."""
        found = self._ask("GET", f"apis/apps/v1/namespaces/{self._namespace}/statefulsets/{self.name}")
        if found is None or found.get("metadata", {}).get("deletionTimestamp"):
            return Replicas(0, 0)
        wanted = found.get("spec", {})
        return Replicas(int((wanted.get("ordinals") or {}).get("start", 0)), int(wanted.get("replicas", 1)))

    def has_begun(self) -> bool:
        """Whether the cluster has ever had a leader."""
        found = self._ask("GET", self._record)
        if found is None:
            raise Unavailable(f"the ConfigMap {self.name} is missing in the namespace {self._namespace}")
        return bool((found.get("data") or {}).get(BEGUN))

    def note_begun(self, cluster_id: str) -> None:
        """Records that the cluster has had a leader."""
        if self._ask("PATCH", self._record, {"data": {BEGUN: cluster_id}}) is None:
            raise Unavailable(f"the ConfigMap {self.name} is missing in the namespace {self._namespace}")

    @property
    def _record(self) -> str:
        return f"api/v1/namespaces/{self._namespace}/configmaps/{self.name}"

    def _ask(self, method: str, path: str, change: Mapping[str, Any] | None = None) -> dict[str, Any] | None:
        """The object; None where there is none."""
        body = None if change is None else json.dumps(change)
        try:
            # The token is replaced now and then, and so may be the authority.
            token = (self._account / "token").read_text().strip()
            context = ssl.create_default_context(cafile=str(self._account / "ca.crt"))
            # Python 3.13 refuses the authorities of some clusters, which lack extensions.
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
                raise Unavailable(f"the Kubernetes API refuses {method} /{path}: {answer.status} {_reason(said)}")
            found = json.loads(said)
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise Unavailable(f"the Kubernetes API does not answer: {error}") from None
        if not isinstance(found, dict):
            raise Unavailable(f"the Kubernetes API gave no object for /{path}")
        return found


def _reason(said: bytes) -> str:
    """The message of a Status object."""
    try:
        return str(json.loads(said)["message"])
    except (ValueError, KeyError, TypeError):
        return said[:200].decode(errors="replace")
