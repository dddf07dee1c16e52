#!/usr/bin/python
"""The module `rocinante.cluster.backend_info`."""

from __future__ import annotations

DOCUMENTATION = r"""
module: backend_info
short_description: Return the state, health, sessions and connections of backends
author: The Rocinante developers (!UNKNOWN)
description:
  - Returns the services and their backends, like the command C(rocinante backend list).
  - "The caller sees only the services for which it has the permission C(backends: read SERVICE)."
extends_documentation_fragment: rocinante.cluster.rest
attributes:
  check_mode:
    description: The module changes nothing, so it also runs in check mode.
    support: full
  diff_mode:
    description: The module changes nothing, so it has no diff.
    support: N/A
options:
  service:
    description:
      - Returns only this service.
    type: str
  address:
    description:
      - Returns only the backend with this C(IP:PORT).
    type: str
seealso:
  - module: rocinante.cluster.backend
"""

EXAMPLES = r"""
- name: Read the backends of a service
  rocinante.cluster.backend_info:
    endpoints: [https://10.1.0.11:7401, https://10.1.0.12:7401, https://10.1.0.13:7401]
    token: "{{ vault_deploy_token }}"
    service: web
  register: info

- name: Require two backends that get new sessions
  ansible.builtin.assert:
    that: info.services[0].backends | selectattr('gets_new_sessions') | length >= 2
"""

RETURN = r"""
services:
  description:
    - The matching services, sorted by name. The list is empty if nothing matches.
    - These are the main fields. C(GET /v1/backends/status) in the REST reference describes all of them.
  returned: success
  type: list
  elements: dict
  contains:
    name:
      description: The name of the service.
      type: str
    unconfirmed:
      description: The balancers and datacenters that may not know the states, each with the cause.
      type: list
      elements: str
    backends:
      description: The backends of the service.
      type: list
      elements: dict
      contains:
        address:
          description: The backend, as C(IP:PORT).
          type: str
        state:
          description: V(enabled), V(draining) or V(disabled).
          type: str
        reason:
          description: The operator's reason for the state.
          type: str
        owner:
          description: The owner with which the state was set, or an empty string.
          type: str
        deadline_ms:
          description: The time at which its drain becomes, or became, V(disabled), in Unix milliseconds, or 0.
          type: int
        health:
          description: V(up), V(suspect), V(down) or V(unchecked).
          type: str
        sessions:
          description: The number of its sessions, or null if that is unknown.
          type: int
        connections:
          description: The number of open connections to it, or null if that is unknown or the backend is in service.
          type: int
        safe_to_stop:
          description: Whether all balancers have seen its drain, and no session or connection remains.
          type: bool
        gets_new_sessions:
          description: Whether every live balancer that lists it can send it new sessions.
          type: bool
error_reason:
  description: A stable identifier of the failure, such as V(UNAUTHENTICATED), V(PERMISSION_DENIED) or V(UNAVAILABLE).
  returned: failure
  type: str
"""

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.rest import CONNECTION_OPTIONS, ClusterError, RestClient

OPTIONS = {**CONNECTION_OPTIONS, "service": {"type": "str"}, "address": {"type": "str"}}


def main() -> None:
    module = AnsibleModule(argument_spec=OPTIONS, supports_check_mode=True)
    options = module.params
    try:
        services = RestClient(options).list_services(options["service"] or "", options["address"] or "", sessions=True)
    except ClusterError as error:
        module.fail_json(msg=str(error), error_reason=error.reason)
    module.exit_json(changed=False, services=services)


if __name__ == "__main__":
    main()
