#!/usr/bin/python
"""The internal module `rocinante.cluster.balancer_host`."""

from __future__ import annotations

DOCUMENTATION = """
module: balancer_host
short_description: Runs one step of a change on a proxy, gateway or director (internal)
author: The Rocinante developers (!UNKNOWN)
description:
  - Only for the roles of this collection. Its options and results can change in any release.
  - Check mode runs C(plan) and C(check_retirement), which change nothing, and skips the other steps.
requirements: [python >= 3.11]
options:
  step:
    description: The step of a change or of a retirement.
    type: str
    required: true
    choices: [plan, apply, commit, restore, evacuate, return, check_retirement, withdraw]
  request:
    description:
      - The balancer's C(kind), and its settings and files. Without them, a managed proxy is updated.
      - For C(evacuate) and C(return), which run on a node, the balancer's host name as C(place).
    type: dict
    default: {}
  replace:
    description: The handwritten files that may be replaced.
    type: list
    elements: str
    default: []
  allow_outage:
    description: Whether a service that works may stop working, or lose its connections.
    type: bool
    default: false
"""
EXAMPLES = """
- name: Compare the proxy's files with the installed version
  rocinante.cluster.balancer_host:
    step: plan
"""
RETURN = """
notices:
  description: The warnings for the operator.
  returned: success
  type: list
  elements: str
"""

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.balancers.director import Director
from ..module_utils.balancers.failover import end_evacuation, evacuate
from ..module_utils.balancers.gateway import Gateway
from ..module_utils.balancers.host import HostProblem
from ..module_utils.balancers.procedure import apply, commit, plan, restore
from ..module_utils.balancers.proxy import ManagedProxy
from ..module_utils.balancers.retirement import check_retirement, withdraw
from ..module_utils.balancers.unmanaged_proxy import UnmanagedProxy

BALANCERS = {balancer.name: balancer for balancer in (ManagedProxy(), UnmanagedProxy(), Gateway(), Director())}
CHANGE_STEPS = {"plan": plan, "apply": apply, "commit": commit, "restore": restore}
MOVE_STEPS = {"evacuate": evacuate, "return": end_evacuation}
HOST_STEPS = {"check_retirement": check_retirement, "withdraw": withdraw}
OPTIONS = {
    "step": {"type": "str", "required": True, "choices": [*CHANGE_STEPS, *MOVE_STEPS, *HOST_STEPS]},
    "request": {"type": "dict", "default": {}},
    "replace": {"type": "list", "elements": "str", "default": []},
    "allow_outage": {"type": "bool", "default": False},
}


def main() -> None:
    module = AnsibleModule(OPTIONS, supports_check_mode=True)
    step = module.params["step"]
    request = {**module.params["request"], "is_dry_run": module.check_mode}
    request |= {name: module.params[name] for name in ("replace", "allow_outage")}
    result: dict[str, object] = {"changed": False, "notices": []}
    try:
        if module.check_mode and step not in ("plan", "check_retirement"):
            result["skipped"] = True
        elif step in MOVE_STEPS:
            result.update(MOVE_STEPS[step](request["place"], allows_outage=request["allow_outage"]))
        elif step in HOST_STEPS:
            result.update(HOST_STEPS[step]())
        else:
            result.update(CHANGE_STEPS[step](BALANCERS[request.get("kind", "proxy")], request))
    except (HostProblem, OSError) as error:
        module.fail_json(msg=str(error))
    module.exit_json(**result)


if __name__ == "__main__":
    main()
