"""Requests a change of backends, and describes what it did. In check mode, a node evaluates it as a dry run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from .backend_wait import find_backends, format_time
from .rest import OldNodes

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


def change_backends(client: RestClient, request: ChangeRequest, new_feature: str = "") -> dict[str, Any]:
    """Makes the change, also on nodes of 0.7.0 if they can, and returns the module's `changed`, `backends` and `diff`.
    `new_feature` is a part of the task that those nodes do not support."""
    services = client.list_services(request.service, sessions=False)
    try:
        changes = client.change_states(request._asdict())["backends"]
        trusts_response = not client.has_retried_change  # a retry finds the state that its first attempt has set
    except OldNodes:
        changes = _change_on_old_nodes(client, request, new_feature)
        trusts_response = False
    diff: dict[str, dict[str, Any]] = {"before": {}, "after": {}}
    for change, item in zip(changes, find_backends(services, changes)):
        before = _describe_state(item.backend)
        after = _describe_state({**request._asdict(), **change})
        if not trusts_response:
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


def _change_on_old_nodes(client: RestClient, request: ChangeRequest, new_feature: str) -> list[dict[str, Any]]:
    used = {
        "several backends in one task": len(request.backends) != 1,
        "owner": request.owner,
        "deadline": request.deadline_after_ms,
        "check mode": request.dry_run,
        new_feature: new_feature,
    }
    if any(used.values()):
        raise OldNodes(", ".join(name for name, is_used in used.items() if is_used))
    address = request.backends[0]
    # The response to a change does not have the address in its canonical form.
    listed = client.list_services(request.service, address, sessions=False)
    address = listed[0]["backends"][0]["address"] if listed else address
    response = client.change_states({**request._asdict(), "backends": None, "address": address})
    return [
        {"service": name, "address": address, "state": request.state, "changed": False, "deadline_ms": 0}
        for name in response["services"]
    ]
