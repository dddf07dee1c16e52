"""The lookup `rocinante.cluster.services`."""

from collections.abc import Mapping
from typing import Any

from ansible.errors import AnsibleError
from ansible.plugins.lookup import LookupBase

from ..plugin_utils.services import Inventory, render_services
from ..plugin_utils.services_file import read_services_file

DOCUMENTATION = """
name: services
short_description: Returns the services file of an agent
author: The Rocinante developers
description:
  - If the variable is a path, returns the text of that file on the control machine.
  - If it maps the names of services to their settings, returns them as a services file. A backend with the key C(group)
    stands for all hosts of that inventory group, including those outside C(--limit).
options:
  _terms:
    description: The name of a role's option, such as C(affinity_services).
    required: true
"""
EXAMPLES = """
- name: Show the services file
  ansible.builtin.debug:
    msg: "{{ lookup('rocinante.cluster.services', 'affinity_services') }}"
  vars:
    affinity_services:
      web: {cookie: route, issued: true, backends: [{group: app, port: 8000}]}
"""
RETURN = """
_raw:
  description: The text of the file.
  type: list
  elements: str
"""


class LookupModule(LookupBase):  # type: ignore[misc]
    def run(self, terms: list[str], variables: Mapping[str, Any], **_: object) -> list[str]:
        return [self._read(term, variables) for term in terms]

    def _read(self, option: str, variables: Mapping[str, Any]) -> str:
        variable = f"rocinante_{option}"
        value = self._templar.template(variables[variable if variable in variables else option])
        if isinstance(value, Mapping):
            return render_services(value, Inventory(variables["groups"], variables["hostvars"]), variable)
        if not isinstance(value, str):
            raise AnsibleError(f"{variable}: expected a path, or a mapping from the services' names to their settings")
        return read_services_file(value, variables, self._loader, variable)
