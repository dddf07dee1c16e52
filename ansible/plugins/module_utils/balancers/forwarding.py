"""Restricts the forwarding that a role enables to the flows of the services.

The *filter* is an nftables table of its own, so a firewall of the operator applies in addition. Drop-ins load it before
the sysctls at boot, and after each `flush ruleset` of nftables.service.

A host gets the filter when the role switches its forwarding on, and keeps it until another sysctl file enables
forwarding. A host that forwards without the filter is a router, whose other traffic must continue."""

from __future__ import annotations

from typing import Final

from .files import Files, locate, read_file, write_files
from .host import run
from .kernel_settings import find_boot_value, parse_sysctls, read_sysctl, write_sysctls

IPV4_FORWARDING: Final = "net.ipv4.ip_forward"
IPV6_FORWARDING: Final = "net.ipv6.conf.all.forwarding"
_CHAINS: Final = {
    "gateway": """\
  chain forward {
    type filter hook forward priority filter; policy drop;
    OTHER_FAMILY
    ct state established,related accept
    ct status dnat accept
    ct state untracked accept  # flows of other gateways that the agent lets pass
  }
  chain translation {  # keeps connections working after a reload while the agent is stopped
    type nat hook prerouting priority dstnat;
  }
""",
    "director": """\
  chain forward {  # only responses pass this hook, and IPVS gives them the virtual address at priority 100
    type filter hook forward priority 101; policy drop;
    OTHER_FAMILY
    fib saddr type local accept
  }
""",
}


class ForwardingFilter:
    def __init__(self, role: str, sysctl_path: str) -> None:
        self._role = role
        self._sysctl_path = sysctl_path
        self._table = f"inet rocinante_{role}"
        self._rules_path = f"/etc/rocinante/{role}-forwarding.nft"
        self._drop_ins = {
            f"/etc/systemd/system/systemd-sysctl.service.d/rocinante-{role}.conf": ("ExecStartPre",),
            f"/etc/systemd/system/nftables.service.d/rocinante-{role}.conf": (
                "ExecStartPost",
                "ExecReload",
                "ExecStopPost",
            ),
        }

    def render(self, sysctls: str, *, has_services: bool) -> Files:
        """Returns the filter's files for the role's planned sysctl file. A gateway without services is a router."""
        planned = parse_sysctls(sysctls)
        is_switched_on = (
            IPV4_FORWARDING in planned
            and IPV4_FORWARDING not in parse_sysctls(read_file(self._sysctl_path))
            and read_sysctl(IPV4_FORWARDING) != "1"
        )
        if self._is_router(IPV4_FORWARDING) or not (self._exists() or (is_switched_on and has_services)):
            return self._list_removals()
        covers_ipv6 = IPV6_FORWARDING in planned and not self._is_router(IPV6_FORWARDING)
        header = f"# Written by the {self._role} role. To forward other flows, enable forwarding in /etc/sysctl.d.\n"
        files: Files = {self._rules_path: header + self.render_rules(covers_ipv6=covers_ipv6)}
        for path, keys in self._drop_ins.items():
            commands = "".join(f"{key}=-/usr/sbin/nft -f {self._rules_path}\n" for key in keys)
            files[path] = f"{header}[Service]\n{commands}"
        return files

    def render_rules(self, *, covers_ipv6: bool) -> str:
        chains = _CHAINS[self._role].replace("OTHER_FAMILY", "" if covers_ipv6 else "meta nfproto ipv6 accept")
        return f"add table {self._table}\ndelete table {self._table}\ntable {self._table} {{\n{chains}}}\n"

    def is_missing(self, files: Files) -> bool:
        """Returns whether the kernel lacks the filter of these files, as after a manual `nft flush ruleset`."""
        return bool(files.get(self._rules_path)) and f"table {self._table}" not in run("nft", "list", "tables")

    def install(self, files: Files) -> None:
        """Writes and loads the filter among these files, or removes it. Does nothing if they do not mention it."""
        if self._rules_path not in files:
            return
        write_files({path: files.get(path) for path in (self._rules_path, *self._drop_ins)})
        run("systemctl", "daemon-reload")
        if files[self._rules_path]:
            run("nft", "-f", str(locate(self._rules_path)))
        else:
            run("nft", f"add table {self._table}; delete table {self._table}")

    def retire(self) -> None:
        """Switches forwarding off before it removes the filter, so that the host does not become a router."""
        if self._exists():
            names = parse_sysctls(read_file(self._sysctl_path)).keys() & {IPV6_FORWARDING} | {IPV4_FORWARDING}
            write_sysctls({name: "0" for name in names if not self._is_router(name)})
        self.install(self._list_removals())

    def _exists(self) -> bool:
        return read_file(self._rules_path) is not None

    def _is_router(self, sysctl: str) -> bool:
        return find_boot_value(sysctl, {self._sysctl_path: None})[0] == "1"

    def _list_removals(self) -> Files:
        return dict.fromkeys((self._rules_path, *self._drop_ins)) if self._exists() else {}
