"""Finds and reads a services file on the control machine."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from ansible.errors import AnsibleError


def read_services_file(name: str, variables: Mapping[str, Any], loader: Any, variable: str) -> str:
    """Returns the file's text, decrypted if it is vaulted. `variable` names it in messages. Raises AnsibleError."""
    roles = [variables.get("role_path"), *variables.get("ansible_parent_role_paths", [])]
    owners = [Path(str(directory)) for directory in (*roles, variables["playbook_dir"]) if directory]
    directories = [place for owner in owners for place in (owner / "files", owner)]
    directories += [Path(str(variables.get("inventory_dir") or owners[-1])), Path.cwd()]
    places = list(dict.fromkeys(directory / Path(name).expanduser() for directory in directories))
    found = next((place for place in places if place.is_file()), None)
    if found is None:
        raise AnsibleError(f"{variable}: {name} was not found. Tried: {', '.join(map(str, places))}")
    decrypted = loader.get_real_file(str(found))
    try:
        return Path(decrypted).read_bytes().decode()
    except UnicodeDecodeError:
        raise AnsibleError(f"{variable}: {found} is not UTF-8 text") from None
    finally:
        loader.cleanup_tmp_file(decrypted)
