"""The filter `rocinante.cluster.listen_addresses`."""

from collections.abc import Callable

from ..plugin_utils.services_file import list_listen_addresses, parse_services

DOCUMENTATION = """
name: listen_addresses
short_description: Lists the IP addresses on which the services of a file listen (internal)
author: The Rocinante developers
description:
  - Ignores the invalid parts of the file, which the installed program reports.
options:
  _input:
    description: The text of a services file.
    type: str
    required: true
"""
EXAMPLES = """
addresses: "{{ lookup('rocinante.cluster.services', 'gateway_services') | rocinante.cluster.listen_addresses }}"
"""
RETURN = """
_value:
  description: The addresses, without their ports.
  type: list
  elements: str
"""


class FilterModule:
    def filters(self) -> dict[str, Callable[..., object]]:
        return {"listen_addresses": lambda text: list_listen_addresses(parse_services(str(text)))}
