"""A model of keepalived's FILE_CHECK for the generated configuration. tests/e2e/guest runs the real one."""

import re
from collections.abc import Mapping
from ipaddress import ip_address
from pathlib import Path

from rocinante.agents.ipvs.kernel_state import read_jiffies_per_s


def _format_endpoint(host: str, port: str) -> str:
    address = ip_address(host)
    return f"{address.packed.hex().upper() if address.version == 4 else f'[{address.exploded}]'}:{int(port):04X}"


def format_kernel_services(
    config: str, entries: Mapping[str, tuple[int, int]], held: Mapping[str, tuple[int, int]] = frozendict()
) -> str:
    """Returns the text of /proc/net/ip_vs after keepalived has read its configuration and the track files. `entries`
    has the active and inactive connections by the address of a real server, and `held` those in holding services."""
    values = {
        name: int(Path(path).read_text()) if Path(path).exists() else 0
        for name, path in re.findall(r"track_file (\S+) \{\s+file (\S+)", config)
    }
    lines = ["IP Virtual Server version 1.2.1 (size=4096)", "Prot LocalAddress:Port", "  -> RemoteAddress:Port"]
    for block in config.split("\nvirtual_server ")[1:]:
        head, *servers = block.split("real_server ")
        if is_holding := head.startswith("fwmark"):
            lines.append(f"FWM  {int(head.split()[1]):08X} rr ")
        else:
            (protocol,) = re.findall(r"protocol (\w+)", head)
            jiffies = sum(map(int, re.findall(r"persistence_timeout (\d+)", head))) * read_jiffies_per_s()
            lines.append(f"{protocol}  {_format_endpoint(*head.split()[:2])} mh persistent {jiffies} FFFFFFFF")
        for server in servers:
            host, port, _, _, base_weight = server.split()[:5]
            checks = [
                (values[name], int(factor)) for name, factor in re.findall(r"track_file (\S+)\s+weight (\d+)", server)
            ]
            if not any(value for value, factor in checks if not factor):
                weight = int(base_weight) + sum(value * factor for value, factor in checks)
                active, inactive = (held if is_holding else entries).get(host, (0, 0))
                lines.append(f"  -> {_format_endpoint(host, port)} Masq {weight} {active} {inactive}")
    return "\n".join(lines) + "\n"
