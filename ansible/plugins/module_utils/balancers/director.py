"""The parts of a change that only an IPVS director has."""

from __future__ import annotations

from .daemons import KEEPALIVED_FILE, VIRTUAL_SERVERS_FILE
from .files import Files, read_json, temporary_file
from .host import Json, run
from .kernel_balancer import KernelBalancer


class Director(KernelBalancer):
    name = "director"
    unit = "rocinante-ipvs"
    services_path = "/etc/rocinante/director-services.yaml"
    sysctl_path = "/etc/sysctl.d/60-rocinante-director.conf"
    modules = ("ip_vs",)

    def complete_files(self, files: Files, settings: Json, /) -> Files:
        files = files | self.filter.render(files.get(self.sysctl_path) or "", has_services=True)
        if not (services := files[self.services_path]):
            # The operator's configuration may still include the file.
            was_included = VIRTUAL_SERVERS_FILE in read_json(self.record_path).get("files", {})
            return files | ({VIRTUAL_SERVERS_FILE: "# Written by the director role.\n"} if was_included else {})
        with temporary_file(services) as path:
            servers = run(
                "rocinante", "agent", "ipvs", "config", f"--method={settings['method']}", f"--services={path}"
            )
        target = KEEPALIVED_FILE if files.get(KEEPALIVED_FILE) else VIRTUAL_SERVERS_FILE
        return files | {target: f"{files.get(target) or ''}{servers.rstrip()}\n"}
