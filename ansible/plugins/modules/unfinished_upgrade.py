#!/usr/bin/python
"""The internal module `rocinante.cluster.unfinished_upgrade`."""

from __future__ import annotations

DOCUMENTATION = """
module: unfinished_upgrade
short_description: Finds a step of the previous upgrade that a host still lacks (internal)
version_added: 0.12.0
author: The Rocinante developers (!UNKNOWN)
description:
  - Only for the playbooks of this collection. Its results can change in any release.
options: {}
"""
EXAMPLES = """
- name: Look for an unfinished upgrade
  rocinante.cluster.unfinished_upgrade: {}
  register: report
"""
RETURN = """
missing_step:
  description: What the host has and what to do about it, or an empty string.
  returned: always
  type: str
"""

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.unfinished_upgrade import find_missing_step

OPTIONS: dict[str, object] = {}


def main() -> None:
    AnsibleModule(OPTIONS, supports_check_mode=True).exit_json(missing_step=find_missing_step())


if __name__ == "__main__":
    main()
