"""The lookup `rocinante.cluster.agent_permissions`."""

from collections import UserDict
from collections.abc import Mapping
from typing import Any

from ansible.plugins.lookup import LookupBase

from ..plugin_utils.agent_groups import GROUPS_BY_ROLE
from ..plugin_utils.agent_options import AgentOptions

DOCUMENTATION = """
name: agent_permissions
short_description: Lists the permissions that the agent of the current role needs (internal)
author: The Rocinante developers
description:
  - Reads the options as the role does, including the variables of its play.
"""
EXAMPLES = """
permissions: "{{ query('rocinante.cluster.agent_permissions') }}"
"""
RETURN = """
_raw:
  description: The permissions.
  type: list
  elements: str
"""


class _TemplatedVariables(UserDict[str, Any]):
    def __init__(self, variables: Mapping[str, Any], templar: Any) -> None:
        super().__init__(variables)
        self._templar = templar

    def __getitem__(self, name: str) -> Any:
        return self._templar.template(self.data[name])


class LookupModule(LookupBase):  # type: ignore[misc]
    def run(self, _terms: list[str], variables: Mapping[str, Any], **_: object) -> list[str]:
        options = AgentOptions(_TemplatedVariables(variables, self._templar), self._loader, has_prefixed_groups=True)
        roles = {name.rpartition(".")[2] for name in variables.get("ansible_parent_role_names", ())}
        return sorted({item for role in roles & GROUPS_BY_ROLE.keys() for item in options.list_permissions(role)})
