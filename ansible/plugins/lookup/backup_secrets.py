"""The lookup `rocinante.cluster.backup_secrets`."""

import json
import tarfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

from ansible.errors import AnsibleError
from ansible.plugins.lookup import LookupBase

from ..module_utils import node_secrets as files
from ..plugin_utils.certificates import split_certificates

DOCUMENTATION = """
name: backup_secrets
short_description: Reads the archive with the secrets of a backup (internal)
author: The Rocinante developers
description:
  - The archive may be encrypted with ansible-vault. The result contains the secrets, so the task needs C(no_log).
options:
  _terms:
    description: The path of the backup on the control machine, and the name of the cluster.
    required: true
  node_files:
    description: The files of a node, from M(rocinante.cluster.node_secrets), to compare with the archive.
    type: dict
"""
EXAMPLES = """
- name: Read the secrets
  ansible.builtin.set_fact:
    archive: "{{ lookup('rocinante.cluster.backup_secrets', '/srv/shop-dc1.snap', 'shop') }}"
  no_log: true
"""
RETURN = """
_raw:
  description: >-
    The C(files) for a node, a C(problem) if there are none, whether the archive C(exists), and whether the node
    C(locks_out) their callers.
  type: list
  elements: dict
"""

_INSTALLED: Final = (files.SECRET, files.TOKENS, files.ACCESS, files.AUTHORITY, files.RECORD)


def _identify(texts: Mapping[str, str]) -> set[str]:
    """Returns what clients must have in common with the cluster: a CA, or without TLS a token."""
    trusted = texts.get(files.AUTHORITY) or texts.get(files.SECRET) or texts.get(files.DEFAULT_SECRET, "")
    return set(split_certificates(trusted) or texts.get(files.TOKENS, "").split())


class LookupModule(LookupBase):  # type: ignore[misc]
    def run(self, terms: list[str], variables: object = None, **options: Any) -> list[dict[str, Any]]:  # noqa: ARG002
        backup, cluster = terms
        path = Path(f"{backup}.secrets.tar")
        try:
            archived, problem = self._read(path), ""
        except (AnsibleError, OSError, tarfile.TarError, UnicodeError) as error:
            archived, problem = {}, f"cannot be read ({error})"
        identity = _identify(archived)
        locks_out = bool(identity) and identity.isdisjoint(_identify(options.get("node_files", archived)))
        # A daily backup cannot read the record. Its agents then keep their tokens until they get new ones.
        record = json.loads(archived.get(files.RECORD, "{}")) | {"cluster": cluster}
        installed = archived | {files.RECORD: json.dumps(record)}
        return [{"files": installed, "problem": problem, "exists": path.exists(), "locks_out": locks_out}]

    def _read(self, path: Path) -> dict[str, str]:
        decrypted = self._loader.get_real_file(str(path))
        try:
            with tarfile.open(decrypted) as archive:
                members = ((each.name, archive.extractfile(each)) for each in archive if each.name in _INSTALLED)
                return {name: file.read().decode() for name, file in members if file}
        finally:
            self._loader.cleanup_tmp_file(decrypted)
