"""The filter `rocinante.cluster.changes_callers`."""

from __future__ import annotations

from collections.abc import Callable

from ..plugin_utils.callers import changes_callers

DOCUMENTATION = """
name: changes_callers
short_description: Reports whether a step would change an access file (internal)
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
result: "{{ facts_callers | rocinante.cluster.changes_callers(text, 'widen') }}"
"""
RETURN = """
_value:
  description: Whether the generated callers would differ.
  type: bool
"""


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"changes_callers": changes_callers}
