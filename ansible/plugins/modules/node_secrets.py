#!/usr/bin/python
"""The internal module `rocinante.cluster.node_secrets`."""

from __future__ import annotations

DOCUMENTATION = """
module: node_secrets
short_description: Reads or replaces the secrets of a node (internal)
version_added: 0.11.0
author: The Rocinante developers (!UNKNOWN)
description:
  - Only for the roles of this collection. Its options and results can change in any release.
  - Its options and its result contain the secrets, so the task needs C(no_log).
options:
  files:
    description: The new content of each file in C(/etc/rocinante), or null to delete it. Without any, the module reads.
    type: dict
    default: {}
  record:
    description: The content of C(ansible.json) from which the change was planned.
    type: str
    default: ""
"""
EXAMPLES = """
- name: Read the secrets
  rocinante.cluster.node_secrets: {}
  register: report
  no_log: true
"""
RETURN = """
files:
  description: The content of each file that exists.
  returned: if the module reads
  type: dict
missing_step:
  description: The result of M(rocinante.cluster.unfinished_upgrade).
  returned: if the module reads
  type: str
"""

from ansible.module_utils.basic import AnsibleModule

from ..module_utils import node_secrets
from ..module_utils.unfinished_upgrade import find_missing_step

OPTIONS = {"files": {"type": "dict", "default": {}}, "record": {"type": "str", "default": ""}}


def main() -> None:
    module = AnsibleModule(OPTIONS, supports_check_mode=True, no_log=True)
    try:
        if not (files := module.params["files"]):
            module.exit_json(**node_secrets.read(), missing_step=find_missing_step())
        node_secrets.validate(files)
        if not module.check_mode:
            node_secrets.write(files, module.params["record"])
    except (node_secrets.SecretsError, LookupError, OSError) as error:
        module.fail_json(str(error))
    module.exit_json(changed=True)


if __name__ == "__main__":
    main()
