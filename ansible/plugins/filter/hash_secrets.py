"""The filter `rocinante.cluster.hash_secrets`."""

from collections.abc import Callable

from ..plugin_utils.access import hash_secrets

DOCUMENTATION = """
name: hash_secrets
short_description: Replaces the secrets of callers with their hashes
author: The Rocinante developers
description:
  - Converts C(rocinante_access) to the C(callers) of the access file.
  - Each C(secret), which is a token or a list of tokens, is removed, and its hash is added to the caller's C(token).
options:
  _input:
    description: The callers.
    type: list
    elements: dict
    required: true
"""
EXAMPLES = """
callers: "{{ [{'name': 'deploy', 'secret': vault_token, 'may': 'metrics'}] | rocinante.cluster.hash_secrets }}"
"""
RETURN = """
_value:
  description: The callers, without any secret.
  type: list
  elements: dict
"""


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"hash_secrets": hash_secrets}
