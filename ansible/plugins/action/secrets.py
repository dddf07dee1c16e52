"""The internal action `rocinante.cluster.secrets`. plugins/modules/secrets.py documents it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from ansible.errors import AnsibleError
from ansible.plugins.action import ActionBase

from ..modules.secrets import OPTIONS
from ..plugin_utils.secrets import run_step
from ..plugin_utils.secure_inventory import SecureInventory
from ..plugin_utils.services import Inventory
from ..plugin_utils.token_directory import TokenDirectory
from ..plugin_utils.variables import UndefinedValue


class ActionModule(ActionBase):  # type: ignore[misc]
    _requires_connection = False
    _VALID_ARGS = frozenset(OPTIONS)

    def run(self, tmp: None = None, task_vars: Mapping[str, Any] | None = None) -> dict[str, Any]:
        super().run(tmp, task_vars)
        variables = task_vars or {}
        _, options = self.validate_argument_spec(OPTIONS)
        reports = {item["item"]: json.loads(item["stdout"]) for item in options.pop("reports") if item.get("rc") == 0}
        try:
            inventory = SecureInventory(Inventory(variables["groups"], variables["hostvars"]), self._loader)
            path = inventory.find_directory(str(variables["playbook_dir"]))
            directory = TokenDirectory(path, self._loader._vault, is_dry_run=self._task.check_mode)
            access_files = {name: reports.get(name, {}).get("access") for name in variables["groups"]["rocinante"]}
            return run_step(inventory, directory, access_files, **options)
        except UndefinedValue as error:
            return {"error": f"{error} depends on an undefined variable"}
        except (AnsibleError, OSError) as error:
            return {"error": str(error)}  # a failure of this task would be censored
