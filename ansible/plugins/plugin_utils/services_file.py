"""Finds and reads a services file on the control machine."""

from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import yaml
from ansible.errors import AnsibleError

from .access import to_strings
from .variables import to_plain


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


def parse_services(text: str) -> dict[str, Any]:
    """Returns the settings of each service, or none if the file is faulty, which the installed program reports."""
    with suppress(yaml.YAMLError, AttributeError, LookupError, TypeError, ValueError):
        services = yaml.load(to_plain(text), _TextLoader)["services"]
        return {str(name): settings if isinstance(settings, dict) else {} for name, settings in services.items()}
    return {}


def list_listen_addresses(services: Mapping[str, Mapping[str, Any]]) -> list[str]:
    addresses = set()
    for settings in services.values():
        for endpoint in to_strings(settings.get("listen")):
            with suppress(ValueError):
                addresses.add(str(ip_address(endpoint.rpartition(":")[0].strip("[]"))))
    return sorted(addresses)


class _TextLoader(yaml.SafeLoader):
    """Follows merge keys, but keeps a name such as `on` or `010` as it is written."""


for _tag in ("bool", "float", "int", "null", "timestamp"):
    _TextLoader.add_constructor(f"tag:yaml.org,2002:{_tag}", lambda _, node: node.value)
