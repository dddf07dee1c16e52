"""The filter `rocinante.cluster.merge_callers`."""

from __future__ import annotations

from collections.abc import Callable

from ..plugin_utils.callers import merge_callers

DOCUMENTATION = """
name: merge_callers
short_description: Merges the generated callers with the installed ones (internal)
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
result: "{{ facts_callers | rocinante.cluster.merge_callers(text, 'widen') }}"
"""
RETURN = """
_value:
  description: The generated callers after the step.
  type: list
"""


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"merge_callers": merge_callers}
