#!/usr/bin/python
"""The module `rocinante.cluster.backend`."""

from __future__ import annotations

DOCUMENTATION = r"""
module: backend
short_description: Drain, disable or enable backends at all balancers
author: The Rocinante developers (!UNKNOWN)
description:
  - Sets the state of an application's backends at every balancer in every linked datacenter, like the command
    C(rocinante backend). It can wait until they are safe to stop, or until they get new sessions again.
  - "The caller needs the permission C(backends: write SERVICE)."
extends_documentation_fragment: rocinante.cluster.rest
attributes:
  check_mode:
    description: A node evaluates the change without applying it. The module does not wait.
    support: full
  diff_mode:
    description: Shows the state, reason, owner and deadline of each backend.
    support: full
options:
  host:
    description:
      - The backends, each as C(IP:PORT), as C(NAME:PORT) for all addresses of the name, or as a host without a port
        for all its backends. The node resolves the names.
      - All of them change, or none.
    type: list
    elements: str
    required: true
  service:
    description:
      - Changes the backends only in this service. By default, they change in each service that the caller may change.
    type: str
  state:
    description:
      - A backend that is V(draining) keeps its sessions, and gets no new ones. V(drain) is a synonym.
      - The sessions of a backend that is V(disabled) move at their next request, which usually logs their users out.
      - V(enabled) ends both states.
    type: str
    choices: [enabled, draining, drain, disabled]
    required: true
  wait:
    description:
      - With V(draining), waits until all balancers have confirmed the state and no session or connection remains, or
        until they have confirmed that O(deadline) has disabled the backend. With V(disabled), only the confirmations
        and the connections count. A backend that is agreed to be down needs only the confirmations.
      - While the backend is the last usable one, the module retries the change instead of failing.
      - With V(enabled), waits until every live balancer has found the backend healthy and can send it new sessions.
      - The task fails if another caller reverses the change, or takes the backend from its O(owner).
    type: bool
    default: false
  wait_timeout:
    description:
      - The number of seconds after which O(wait) fails. The backend keeps its new state.
      - The default is 300 more than O(deadline), or 300 without one.
    type: int
  deadline:
    description:
      - The number of seconds after which the cluster disables a backend that is still V(draining), even if the play
        has ended. Its remaining sessions then move, and O(wait) succeeds with a warning.
      - Repeating the same number keeps the deadline, and after it the state V(disabled).
    type: int
  reason:
    description:
      - A note for other operators on why the backend is out of service, of at most 200 characters.
    type: str
  owner:
    description:
      - A label for the deployment. The task fails instead of changing a state that was set with another owner, or
        with none. A task without an owner overrides any state.
    type: str
  exclude:
    description:
      - Proxy hosts and datacenters for whose balancers O(wait) does not wait, because you know that they have no users.
    type: list
    elements: str
    default: []
  force:
    description:
      - Accepts the last usable backend of a service, and with O(service) an address that no balancer lists.
    type: bool
    default: false
seealso:
  - module: rocinante.cluster.backend_info
"""

EXAMPLES = r"""
- name: Drain all backends of this host, and give their users 30 minutes to leave
  rocinante.cluster.backend:
    endpoints: [https://10.1.0.11:7401, https://10.1.0.12:7401, https://10.1.0.13:7401]
    token: "{{ vault_deploy_token }}"
    host: "{{ ansible_host }}"
    state: draining
    owner: release-42
    reason: upgrade
    deadline: 1800
    wait: true
  delegate_to: localhost

- name: Enable one backend unless an operator has disabled it, and wait until it is healthy
  rocinante.cluster.backend:
    endpoints: [https://10.1.0.11:7401]
    token: "{{ vault_deploy_token }}"
    host: 10.0.0.5:8000
    service: web
    state: enabled
    owner: release-42
    wait: true
"""

RETURN = r"""
backends:
  description: One item for each backend in each service.
  returned: unless the change was refused
  type: list
  elements: dict
  contains:
    service:
      description: The name of the service.
      type: str
    address:
      description: The backend, as C(IP:PORT).
      type: str
    state:
      description: Its state at the end of the task. It is V(disabled) after the deadline of a drain.
      type: str
    previous_state:
      description: Its state before the task.
      type: str
    changed:
      description: Whether the task has changed its state, reason, owner or deadline.
      type: bool
    deadline_ms:
      description: The time of its deadline in Unix milliseconds, or 0.
      type: int
    status:
      description: Its last status, as in M(rocinante.cluster.backend_info).
      returned: after a wait, even one that failed
      type: dict
safe_to_stop:
  description: Whether all backends are safe to stop. After a deadline, connections may remain.
  returned: after a successful wait for V(draining) or V(disabled)
  type: bool
deadline_passed:
  description: Whether a deadline has disabled a backend. Its status then has C(cut_sessions) and C(cut_connections).
  returned: after a successful wait for V(draining) or V(disabled)
  type: bool
error_reason:
  description:
    - A stable identifier of the failure, such as V(WAIT_TIMED_OUT), V(BACKEND_STATE_CHANGED), V(LAST_USABLE_BACKEND),
      V(BACKEND_HAS_OTHER_OWNER), V(UNKNOWN_BACKEND), V(PERMISSION_DENIED) or V(UNAVAILABLE).
  returned: failure
  type: str
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.backend_change import ChangeRequest, change_backends
from ..module_utils.backend_wait import Wait
from ..module_utils.rest import CONNECTION_OPTIONS, ClusterError, InvalidOption, RestClient

OPTIONS: dict[str, dict[str, Any]] = {
    **CONNECTION_OPTIONS,
    "host": {"type": "list", "elements": "str", "required": True},
    "service": {"type": "str"},
    "state": {"type": "str", "choices": ["enabled", "draining", "drain", "disabled"], "required": True},
    "wait": {"type": "bool", "default": False},
    "wait_timeout": {"type": "int"},
    "deadline": {"type": "int"},
    "reason": {"type": "str"},
    "owner": {"type": "str"},
    "exclude": {"type": "list", "elements": "str", "default": []},
    "force": {"type": "bool", "default": False},
}
_WAIT_TIMEOUT_S = 300


def _check_options(options: dict[str, Any]) -> None:
    is_enabling = options["state"] == "enabled"
    for name in ("wait_timeout", "deadline"):
        if options[name] is not None and options[name] <= 0:
            raise InvalidOption(f"{name} must be greater than 0")
    for name in ("wait_timeout", "exclude"):
        if options[name] and not options["wait"]:
            raise InvalidOption(f"{name} requires wait: true")
    for name in ("reason", "exclude"):
        if options[name] and is_enabling:
            raise InvalidOption(f"{name} does not apply to the state enabled")
    if options["deadline"] and options["state"] in ("enabled", "disabled"):
        raise InvalidOption("deadline applies only to the state draining")
    for name in ("service", "owner"):  # the task would change all services, or override the states of others
        if options[name] is not None and not options[name].strip():
            raise InvalidOption(f"{name} must not be empty")


def _build_request(module: AnsibleModule) -> ChangeRequest:
    options = module.params
    return ChangeRequest(
        backends=options["host"],
        state="draining" if options["state"] == "drain" else options["state"],
        service=options["service"] or "",
        reason=options["reason"] or "",
        owner=options["owner"] or "",
        deadline_after_ms=1000 * (options["deadline"] or 0),
        force=options["force"],
        dry_run=module.check_mode,
    )


def _change_when_possible(
    module: AnsibleModule, client: RestClient, request: ChangeRequest, wait: Wait
) -> dict[str, Any]:
    """Retries the change while the backend is the last usable one."""
    while True:
        try:
            return change_backends(client, request)
        except ClusterError as error:
            if error.reason != "LAST_USABLE_BACKEND" or wait.has_ended:
                raise
            if request.dry_run:  # an earlier task may not have enabled the other backend only because of check mode
                module.warn(f"the task would wait for another backend: {error}")
                return change_backends(client, request._replace(force=True))
            wait.pause()


def _report_drain(module: AnsibleModule, wait: Wait) -> dict[str, bool]:
    expired = [item for item in wait.observations if item.has_passed_deadline]
    for item in expired:
        counts = ((noun, item.backend[f"cut_{noun}"]) for noun in ("sessions", "connections"))
        text = ", ".join(f"{noun}: {'unknown' if count is None else count}" for noun, count in counts)
        module.warn(f"{item} was disabled at its deadline (remaining {text})")
    return {
        "safe_to_stop": all(item.backend["safe_to_stop"] for item in wait.observations),
        "deadline_passed": bool(expired),
    }


def _run(module: AnsibleModule, result: dict[str, Any]) -> None:
    """Adds to `result` step by step, so that a failed wait still reports the change."""
    options = module.params
    _check_options(options)
    client = RestClient(options)
    request = _build_request(module)
    if not options["wait"]:
        result.update(change_backends(client, request))
        return
    wait = Wait(client, options["wait_timeout"] or (options["deadline"] or 0) + _WAIT_TIMEOUT_S, options["exclude"])
    result.update(_change_when_possible(module, client, request, wait))
    if module.check_mode:
        return
    try:
        if request.state == "enabled":
            wait.until_serving(result["backends"])
        else:
            wait.until_drained(result["backends"], request.owner)
            result.update(_report_drain(module, wait))
    finally:
        for change, item in zip(result["backends"], wait.observations):
            change.update(state=item.backend["state"], status=item.backend)
        for warning in wait.warnings:
            module.warn(warning)


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    result: dict[str, Any] = {"changed": False}
    try:
        _run(module, result)
    except ClusterError as error:
        module.fail_json(msg=str(error), error_reason=error.reason, **result)
    module.exit_json(**result)


if __name__ == "__main__":
    main()
