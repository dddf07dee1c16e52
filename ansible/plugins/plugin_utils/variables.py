"""Reads inventory variables as built-in types."""

from collections.abc import Mapping
from typing import Any

from ansible.errors import AnsibleUndefinedVariable
from jinja2 import UndefinedError


class UndefinedValue(Exception):
    """The named variable exists, but its value refers to an undefined one, such as a fact that was not gathered."""


def to_plain(value: object) -> Any:
    """Returns a copy without Ansible's subclasses, and with vaulted strings decrypted."""
    if isinstance(value, Mapping):
        return {to_plain(key): to_plain(value[key]) for key in value}
    if isinstance(value, list | tuple):
        return [to_plain(item) for item in value]
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float):
        return float(value)
    return "".join(str(value))  # str() may return a subclass, and raises UndefinedError for an undefined value


def read_variable(variables: Mapping[str, Any], name: str, default: object = None) -> Any:
    """Returns a variable of `hostvars[HOST]`, or `default` if the host does not set it. Raises UndefinedValue."""
    if name not in variables:
        return default
    try:
        value = to_plain(variables[name])
    except AnsibleUndefinedVariable, UndefinedError:
        raise UndefinedValue(name) from None
    if "{{" in str(value):  # Ansible returns a template that it does not trust as it is
        raise UndefinedValue(name)
    return value
