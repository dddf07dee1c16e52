"""The filter `rocinante.cluster.token_hash`."""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b

from ansible.errors import AnsibleFilterError

DOCUMENTATION = """
name: token_hash
short_description: Hashes an access token as the access file stores it
version_added: 0.8.0
author: The Rocinante developers
description:
  - Returns the hash that C(rocinante access token) prints, a keyed BLAKE2b digest.
options:
  _input:
    description: The token.
    type: str
    required: true
"""
EXAMPLES = """
token: "{{ vault_deploy_token | rocinante.cluster.token_hash }}"
"""
RETURN = """
_value:
  description: 64 hexadecimal digits.
  type: str
"""


def token_hash(token: object) -> str:
    text = str(token)  # decrypts a vaulted value, and raises for an undefined one
    if not text or token is None:
        raise AnsibleFilterError("the token is empty")
    return blake2b(text.encode(), digest_size=32, key=b"rocinante access token").hexdigest()


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"token_hash": token_hash}
