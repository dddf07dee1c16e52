"""The filter `rocinante.cluster.list_outdated_tokens`."""

from __future__ import annotations

from collections.abc import Callable

from ..plugin_utils.callers import list_outdated_tokens

DOCUMENTATION = """
name: list_outdated_tokens
short_description: Lists the generated tokens that a node has replaced (internal)
version_added: 0.10.0
author: The Rocinante developers
description:
  - Only for the roles of this collection, with C(rocinante_secure).
positional: text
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
"""
EXAMPLES = """
result: "{{ facts_callers | rocinante.cluster.list_outdated_tokens(text) }}"
"""
RETURN = """
_value:
  description: The names of the tokens.
  type: list
"""


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"list_outdated_tokens": list_outdated_tokens}
