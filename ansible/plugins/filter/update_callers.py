"""The filter `rocinante.cluster.update_callers`."""

from __future__ import annotations

from collections.abc import Callable

from ..plugin_utils.callers import update_callers

DOCUMENTATION = """
name: update_callers
short_description: Replaces the generated callers of an access file (internal)
version_added: 0.10.0
author: The Rocinante developers
description:
  - Only for the roles of this collection, with C(rocinante_secure).
positional: text, step
options:
  _input:
    description: The generated callers.
    type: list
    elements: dict
    required: true
  text:
    description: The text of a node's access file.
    type: str
    required: true
  step:
    description: What is kept of the installed callers.
    type: str
    required: true
    choices: [widen, accept, revoke, narrow]
"""
EXAMPLES = """
result: "{{ facts_callers | rocinante.cluster.update_callers(text, 'widen') }}"
"""
RETURN = """
_value:
  description: All callers of the file after the step.
  type: list
"""


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"update_callers": update_callers}
