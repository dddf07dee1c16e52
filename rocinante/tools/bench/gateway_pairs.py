"""The two systems that the gateway benchmarks compare: an active and a standby gateway that replicate their connections
with the conntrack agent, or with conntrackd."""

import re
from abc import ABC, abstractmethod
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import psutil

from rocinante.agents.control_client import send_control_request
from rocinante.tools.bench.constants import BENCH_FILL_TIMEOUT_S
from rocinante.tools.netns.gateway import LabGateway
from rocinante.tools.netns.topology import GatewayLab

_DATACENTER: Final = "dc1"
_CONNTRACKD_CONFIG: Final = """
Sync {{
 Mode FTFW {{
  DisableExternalCache {direct}
 }}
 UDP {{
  IPv4_address {here}
  IPv4_Destination_Address {there}
  Port 3780
  Interface admin0
  SndSocketBuffer 24985600
  RcvSocketBuffer 24985600
  Checksum on
 }}
}}
General {{
 HashSize 262144
 HashLimit 4194304
 LogFile {directory}/conntrackd.log
 LockFile {directory}/lock
 UNIX {{
  Path {directory}/control
 }}
 NetlinkBufferSize 33554432
 NetlinkBufferSizeMaxGrowth 67108864
 Filter From Kernelspace {{
  Protocol Accept {{
   TCP UDP
  }}
  State Accept {{
   ESTABLISHED CLOSED TIME_WAIT CLOSE_WAIT for TCP
  }}
  Address Ignore {{
   IPv4_address 127.0.0.1
   IPv4_address {here}
  }}
 }}
}}
"""
_EVENT_RULES: Final = """
table inet events {
 chain prerouting {
  type filter hook prerouting priority mangle;
  ct state new ct event set assured,destroy
 }
}
"""
"""The equivalent of `-j CT --ctevents assured,destroy` in the conntrack-tools manual."""


class GatewayPair(ABC):
    """Starts and controls the gateways of one system. Neither runs keepalived, which could move the virtual addresses
    when the load delays it."""

    def __init__(self, lab: GatewayLab) -> None:
        self.lab = lab
        self.processes: dict[str, psutil.Process] = {}
        """The processes that replicate connections: `active`, `standby`, and `node` if there is one."""

    @abstractmethod
    def start(self, *, direct: bool) -> list[LabGateway]:
        """Starts two new gateways. If `direct` is true, each installs the other's connections in its kernel
        immediately. Otherwise they are cached until a takeover."""

    @abstractmethod
    def count_replicated_flows(self, gateway: LabGateway) -> int:
        """Returns how many of the other gateway's connections are cached on `gateway`."""

    @abstractmethod
    def take_over(self, gateway: LabGateway) -> None:
        """Installs the other gateway's connections in the kernel of `gateway`."""


class AgentPair(GatewayPair):
    """Replicates through a single-node cluster. `options` are passed to both agents."""

    def __init__(self, lab: GatewayLab, options: Sequence[str] = ()) -> None:
        super().__init__(lab)
        self._options = options
        lab.add_datacenters(_DATACENTER)
        self.node = lab.nodes[_DATACENTER]

    def start(self, *, direct: bool) -> list[LabGateway]:
        options = ("--quiet", "--install", "always" if direct else "on-takeover", *self._options)
        active, standby = self.lab.add_gateways(_DATACENTER, _DATACENTER, keepalived=False, options=options)
        pids = {"node": self.node.pid, "active": active.agent_pid, "standby": standby.agent_pid}
        self.processes = {name: psutil.Process(pid) for name, pid in pids.items()}
        return [active, standby]

    def count_replicated_flows(self, gateway: LabGateway) -> int:
        return int(send_control_request(gateway.control_socket, "GET", "/status", BENCH_FILL_TIMEOUT_S)[1]["others"])

    def take_over(self, gateway: LabGateway) -> None:
        send_control_request(gateway.control_socket, "POST", "/takeover", BENCH_FILL_TIMEOUT_S)


class ConntrackdPair(GatewayPair):
    """Runs conntrackd as its manual advises: in FTFW mode, with large buffers, kernel filters, and few events."""

    def start(self, *, direct: bool) -> list[LabGateway]:
        active, standby = gateways = self.lab.add_gateways(_DATACENTER, _DATACENTER, agents=False, keepalived=False)
        for role, gateway, other in (("active", active, standby), ("standby", standby, active)):
            for name in ("control", "lock"):
                (gateway.directory / name).unlink(missing_ok=True)
            text = _CONNTRACKD_CONFIG.format(
                direct="On" if direct else "Off",
                here=gateway.admin_address,
                there=other.admin_address,
                directory=gateway.directory,
            )
            _config_path(gateway).write_text(text)
            gateway.host.run("nft", "-f", "-", text=_EVENT_RULES)
            process = gateway.host.start(*_build_command(gateway), log=gateway.directory / "output.log")
            self.processes[role] = psutil.Process(process.pid)
        self.lab.wait_until("conntrackd is running", lambda: all(item.control_socket.exists() for item in gateways))
        return gateways

    def count_replicated_flows(self, gateway: LabGateway) -> int:
        text = gateway.host.run(*_build_command(gateway), "-s")
        match = re.search(r"cache external:\s+current active connections:\s+(\d+)", text)
        return int(match[1]) if match else 0

    def take_over(self, gateway: LabGateway) -> None:
        gateway.host.run(*_build_command(gateway), "-c")


def _config_path(gateway: LabGateway) -> Path:
    return gateway.directory / "conntrackd.conf"


def _build_command(gateway: LabGateway) -> list[str]:
    return ["conntrackd", "-C", str(_config_path(gateway))]
