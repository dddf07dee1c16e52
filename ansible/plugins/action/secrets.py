"""The action `rocinante.cluster.secrets`. plugins/modules/secrets.py documents it."""

from collections.abc import Mapping
from typing import Any

from ansible.errors import AnsibleError
from ansible.plugins.action import ActionBase

from ..modules.secrets import OPTIONS
from ..plugin_utils.generated_callers import GeneratedCallers
from ..plugin_utils.nodes import Node
from ..plugin_utils.secrets import SecretsPlan
from ..plugin_utils.services import Inventory
from ..plugin_utils.variables import UndefinedValue


class ActionModule(ActionBase):  # type: ignore[misc]
    _requires_connection = False
    _VALID_ARGS = frozenset(OPTIONS)

    def run(self, tmp: None = None, task_vars: Mapping[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        variables = task_vars or {}
        _, options = self.validate_argument_spec(OPTIONS)
        reports = {item["configure_host"]: item for item in options.pop("reports") if not item.get("unreachable")}
        for host, report in reports.items():
            if "files" not in report:  # this node alone may have the newest secrets
                return {"error": f"Cannot read the secrets of {host}: {report.get('msg')}. Repair or stop that host."}
        inventory = Inventory(variables["groups"], variables["hostvars"])
        try:
            nodes = [
                Node(host, inventory.hostvars[host], reports.get(host), self._loader)
                for host in inventory.groups["rocinante"]
            ]
            callers = GeneratedCallers(inventory, self._loader)
            return SecretsPlan(nodes, callers, play_hosts=variables["ansible_play_hosts_all"], **options).run()
        except UndefinedValue as error:
            return {"error": f"{error} depends on an undefined variable"}
        except (AnsibleError, OSError) as error:
            return {"error": str(error)}  # a failure of this task would be censored
