"""Converts the services of an inventory to a services file. Only the groups are resolved here: the installed program
validates everything else."""

import ipaddress
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import yaml
from ansible.errors import AnsibleError

from .variables import UndefinedValue, read_variable, to_plain

_HEADER: Final = "# Written by Ansible from the inventory: it will be replaced.\n"
_GROUP_KEYS: Final = ("group", "port", "weight", "draining", "addressVariable", "portVariable", "weightVariable")


@dataclass(frozen=True)
class Inventory:
    groups: Mapping[str, Sequence[str]]
    hostvars: Mapping[str, Mapping[str, Any]]


def render_services(services: Mapping[str, Any], inventory: Inventory, variable: str) -> str:
    """Returns the text of the file. `variable` names the mapping in messages. Raises AnsibleError."""
    expanded = {}
    for name, settings in to_plain(services).items():
        path = f"{variable}.{name}"
        if not isinstance(settings, dict) or "backends" not in settings:
            hint = f". The keys of {variable} are the names of the services" if name == "services" else ""
            raise AnsibleError(f"{path}: expected a mapping with backends{hint}")
        items = settings["backends"] if isinstance(settings["backends"], list) else [settings["backends"]]
        backends: list[object] = []
        for index, item in enumerate(items):
            is_group = isinstance(item, dict) and "group" in item
            backends += _expand_group(item, inventory, f"{path}.backends[{index}]") if is_group else [item]
        expanded[name] = settings | {"backends": backends}
    return _HEADER + yaml.safe_dump({"services": expanded}, sort_keys=False, width=120)


def _expand_group(item: dict[str, Any], inventory: Inventory, path: str) -> list[object]:
    if unknown := [str(key) for key in item if key not in _GROUP_KEYS]:
        raise AnsibleError(f"{path}: unknown key {', '.join(unknown)}; expected {', '.join(_GROUP_KEYS)}")
    for key in ("addressVariable", "portVariable", "weightVariable"):
        if str(item.get(key)).startswith("ansible_") and item[key] != "ansible_host":
            raise AnsibleError(
                f"{path}.{key}: expected an inventory variable, because a host outside the run has no facts"
            )
    group = str(item["group"])
    if group not in inventory.groups:
        raise AnsibleError(f"{path}: the inventory has no group {group}")
    if not inventory.groups[group]:
        raise AnsibleError(f"{path}: the group {group} has no hosts")
    backends: list[object] = []
    owners: dict[str, str] = {}
    # Sorted, because a dynamic inventory may change its order.
    for host in sorted(map(str, inventory.groups[group])):
        try:
            backend = _describe_host(item, host, inventory.hostvars[host], path)
        except UndefinedValue as error:
            raise AnsibleError(
                f"{path}: {error} of {host} depends on an undefined variable. Use no gathered facts there"
            ) from None
        if (owner := owners.setdefault(backend["address"], host)) != host:
            raise AnsibleError(f"{path}: {owner} and {host} are both {backend['address']}")
        backends.append(backend if len(backend) > 1 else backend["address"])
    return backends


def _describe_host(item: dict[str, Any], host: str, variables: Mapping[str, Any], path: str) -> dict[str, Any]:
    def read(key: str, default: object) -> object:
        name = item.get(f"{key}Variable")
        return default if name is None else read_variable(variables, str(name), default)

    address = read("address", None) if "addressVariable" in item else read_variable(variables, "ansible_host", host)
    if not address:
        raise AnsibleError(f"{path}: {host} does not set {item.get('addressVariable', 'ansible_host')}")
    port = read("port", item.get("port"))
    if port is None:
        cause = f"{host} does not set {item['portVariable']}" if "portVariable" in item else "port is missing"
        raise AnsibleError(f"{path}: {cause}")
    backend: dict[str, Any] = {"address": f"{_format_host(str(address))}:{port}"}
    if (weight := read("weight", item.get("weight"))) is not None:
        # An INI inventory and a template may give a number as a string.
        backend["weight"] = int(weight) if isinstance(weight, str) and weight.isdecimal() else weight
    if "draining" in item:
        backend["draining"] = item["draining"]
    return backend


def _format_host(address: str) -> str:
    try:
        return f"[{ipaddress.IPv6Address(address)}]"
    except ValueError:
        return address
