"""The parts of a change that only a gateway has."""

from __future__ import annotations

from .agent_options import list_option_values, parse_options
from .balancer import Change
from .files import Files, read_file, select_changed, temporary_file
from .forwarding import IPV6_FORWARDING
from .host import HostProblem, Json, run
from .kernel_balancer import KernelBalancer
from .kernel_settings import read_sysctl


class Gateway(KernelBalancer):
    name = "gateway"
    unit = "rocinante-conntrack"
    services_path = "/etc/rocinante/gateway-services.yaml"
    sysctl_path = "/etc/sysctl.d/60-rocinante-gateway.conf"
    modules = ("nf_conntrack",)

    def complete_files(self, files: Files, settings: Json, /) -> Files:
        services = files[self.services_path]
        if services and select_changed(files).keys() & {self.services_path, self.options_path}:
            with temporary_file(services) as path:
                run("rocinante", "agent", "conntrack", *parse_options(files[self.options_path]), "check", path)
        sysctls = files[self.sysctl_path] or ""
        if any(":" in address for address in settings["listen"]):
            if read_sysctl(IPV6_FORWARDING) != "1":
                raise HostProblem(
                    f"IPv6 services need {IPV6_FORWARDING} = 1. Set it yourself with `sysctl -w`, because the host "
                    "then ignores router advertisements, and may need a static default route"
                )
            sysctls += f"{IPV6_FORWARDING} = 1\n"
        return files | {self.sysctl_path: sysctls} | self.filter.render(sysctls, has_services=bool(services))

    def activate(self, change: Change, journal: Json, /) -> None:
        super().activate(change, journal)
        if journal["files"][self.services_path]:
            self._delete_unused_rules()

    def revert(self, journal: Json, /) -> None:
        super().revert(journal)
        if self.services_path in journal["record"]["files"]:
            self._delete_unused_rules()

    def _delete_unused_rules(self) -> None:
        """The rules of the services outlast the agent."""
        if not list_option_values(read_file(self.options_path), "--services"):
            run("nft", "add table inet rocinante_services; delete table inet rocinante_services")
