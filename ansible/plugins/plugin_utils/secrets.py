"""Decides when the tokens of `rocinante_secure` may be generated or replaced.

A token is generated only if no node has its caller. Otherwise another copy of the directory has it, and a new one would
lock out the agents and the other operators."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ansible.errors import AnsibleError

from .callers import PREFIX, index_generated
from .secure_inventory import NODE, OPERATOR, SecureInventory
from .token_directory import TokenDirectory


def run_step(
    inventory: SecureInventory,
    directory: TokenDirectory,
    access_files: Mapping[str, str | None],
    step: str,
    *,
    is_rotation: bool = False,
    are_lost: bool = False,
) -> dict[str, Any]:
    """Returns the result of the action. `access_files` has the file of each node, or None if the node was not read.
    Raises AnsibleError or OSError."""
    names = inventory.token_names
    was_rotating = directory.is_rotating
    if was_rotating and not is_rotation:
        raise AnsibleError(f"{directory.path} has an unfinished rotation. Finish it: playbooks/rotate_secrets.yml")
    if missing := [name for name in names if not directory.has(name)]:
        if step == "load":
            return {"missing": missing}
        # A dry run reaches `rotate` without the files of the tokens that it has generated.
        if step != "rotate" and not (is_rotation and are_lost):
            _check_unused(missing, directory, access_files)
        for name in reversed(missing):  # the node's last, because it shows that the directory is complete
            directory.generate(name)
    if step == "rotate":
        directory.begin_rotation(names)
    elif step == "finish":
        directory.finish_rotation(names)
    return {
        "changed": directory.has_changed,
        "directory": str(directory.path),
        "may_differ": is_rotation and (was_rotating or are_lost),
        "hosts": inventory.build_variables({name: directory.read(name) for name in names}),
        "access": list(inventory.describe_access(directory.locate(OPERATOR))),
    }


def _check_unused(missing: list[str], directory: TokenDirectory, access_files: Mapping[str, str | None]) -> None:
    for host, text in access_files.items():
        installed = index_generated(text)
        if used := [name for name in missing if PREFIX + name in installed or (name == NODE and installed)]:
            raise AnsibleError(
                f"{host} uses generated secrets, but {directory.path} lacks "
                f"{', '.join(directory.locate(name).name for name in used)}. Copy that directory from the machine that "
                "last ran the playbooks, or set rocinante_tls_directory to your copy. If no copy is left, run "
                "playbooks/rotate_secrets.yml -e rocinante_secrets_lost=true, and then playbooks/rotate_authority.yml"
            )
    silent = [host for host, text in access_files.items() if text is None]
    if silent and (NODE in missing or len(silent) == len(access_files)):
        raise AnsibleError(
            f"{directory.path} lacks {directory.locate(missing[0]).name}, and it is unknown whether "
            f"{', '.join(silent)} already use one: they did not respond. Restore the directory, or make them "
            "reachable. Remove hosts that do not exist yet from the inventory"
        )
