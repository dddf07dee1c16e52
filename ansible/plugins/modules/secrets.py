#!/usr/bin/python
"""The options and the documentation of the internal action `rocinante.cluster.secrets`."""

from __future__ import annotations

DOCUMENTATION = """
module: secrets
short_description: Loads, generates or rotates the tokens of rocinante_secure (internal)
version_added: 0.10.0
author: The Rocinante developers (!UNKNOWN)
description:
  - Only for the roles of this collection. Its options and results can change in any release.
  - Runs on the control machine. Its result contains the tokens, so the task needs C(no_log).
options:
  step:
    description: C(load) only reads. C(generate) adds the missing tokens. C(rotate) and C(finish) enclose a rotation.
    type: str
    required: true
    choices: [load, generate, rotate, finish]
  reports:
    description: For C(generate), the results of the task that has read the nodes.
    type: list
    elements: dict
    default: []
  is_rotation:
    description: Whether the run may continue an interrupted rotation.
    type: bool
    default: false
  are_lost:
    description: Whether a rotation may replace tokens that the cluster uses and the directory lacks.
    type: bool
    default: false
"""
EXAMPLES = """
- name: Load the tokens
  rocinante.cluster.secrets:
    step: load
  register: loaded
  no_log: true
"""
RETURN = """
error:
  description: Why the run must stop. It contains no secret.
  returned: if there is a problem
  type: str
missing:
  description: The names of the tokens that the directory lacks.
  returned: if C(load) finds any
  type: list
  elements: str
hosts:
  description: The tokens and the callers of each host.
  returned: otherwise
  type: dict
"""
OPTIONS = {
    "step": {"type": "str", "required": True, "choices": ["load", "generate", "rotate", "finish"]},
    "reports": {"type": "list", "elements": "dict", "default": []},
    "is_rotation": {"type": "bool", "default": False},
    "are_lost": {"type": "bool", "default": False},
}
