#!/usr/bin/python
"""The options and the documentation of the internal action `rocinante.cluster.secrets`."""

from __future__ import annotations

DOCUMENTATION = """
module: secrets
short_description: Plans the tokens and the CAs of the nodes (internal)
version_added: 0.10.0
author: The Rocinante developers (!UNKNOWN)
description:
  - Only for the roles of this collection. Its options and results can change in any release.
  - Runs on the control machine, and writes nothing. Its result contains the secrets, so the task needs C(no_log).
options:
  step:
    description:
      - C(upgrade) only verifies that the nodes can restart with a new release.
      - C(apply) completes what the nodes lack. C(check) does the same before a failed first deployment is removed.
      - C(recover) also adds a CA if the key of the current one is lost.
      - C(narrow) removes the generated callers and permissions that no agent needs.
      - The others are the steps of a rotation.
    type: str
    required: true
    choices:
      [upgrade, check, apply, recover, narrow, tokens_accept, tokens_present, tokens_revoke, authority_accept,
       authority_present, authority_revoke]
  reports:
    description: The results of the task that has read the nodes.
    type: list
    elements: dict
    required: true
  joining:
    description: A host that is being added, whose files may be those of another cluster.
    type: str
    default: ""
  is_securing:
    description: Whether the run goes on to secure an open cluster.
    type: bool
    default: false
"""
EXAMPLES = """
- name: Plan the files
  rocinante.cluster.secrets:
    step: apply
    reports: "{{ reports.results }}"
  register: plan
  no_log: true
"""
RETURN = """
error:
  description: Why the run must stop. It contains no secret.
  returned: if there is a problem
  type: str
writes:
  description: The files to replace on each host.
  returned: otherwise
  type: list
  elements: dict
lines:
  description: The changes of the callers and their permissions, as a diff without secrets.
  returned: otherwise
  type: list
  elements: str
nodes:
  description: How each node uses TLS and tokens.
  returned: otherwise
  type: dict
agents:
  description: The generated token of each host with agents, and its permissions.
  returned: otherwise
  type: dict
"""
_ROTATIONS = [f"{kind}_{step}" for kind in ("tokens", "authority") for step in ("accept", "present", "revoke")]
OPTIONS = {
    "step": {
        "type": "str",
        "required": True,
        "choices": ["upgrade", "check", "apply", "recover", "narrow", *_ROTATIONS],
    },
    "reports": {"type": "list", "elements": "dict", "required": True},
    "joining": {"type": "str", "default": ""},
    "is_securing": {"type": "bool", "default": False},
}
