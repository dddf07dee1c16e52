"""Requests a change of backends, and describes what it did. In check mode, a node evaluates it as a dry run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from .backend_wait import find_backends, format_time

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from .rest import RestClient


class ChangeRequest(NamedTuple):
    """The body of `POST /v1/backends/status`."""

    backends: Sequence[str]
    state: str
    service: str
    reason: str
    owner: str
    deadline_after_ms: int
    force: bool
    dry_run: bool


def change_backends(client: RestClient, request: ChangeRequest) -> dict[str, Any]:
    """Makes the change, and returns the module's `changed`, `backends` and `diff`."""
    services = client.list_services(request.service, sessions=False)
    changes = client.change_states(request._asdict())["backends"]
    diff: dict[str, dict[str, Any]] = {"before": {}, "after": {}}
    for change, item in zip(changes, find_backends(services, changes)):
        before = _describe_state(item.backend)
        after = _describe_state({**request._asdict(), **change})
        if client.has_retried_change:  # a retry finds the state that its first attempt has set
            change.update(changed=change["changed"] or before != after, previous_state=item.backend["state"])
        diff["before"][str(item)] = before if change["changed"] else after
        diff["after"][str(item)] = after
    return {"changed": any(change["changed"] for change in changes), "backends": changes, "diff": diff}


def _describe_state(backend: Mapping[str, Any]) -> dict[str, str]:
    if backend["state"] == "enabled":
        return {"state": "enabled"}
    fields = {name: backend.get(name) for name in ("state", "reason", "owner")}
    fields["deadline"] = backend.get("deadline_ms") and format_time(backend["deadline_ms"])
    return {name: value for name, value in fields.items() if value}
