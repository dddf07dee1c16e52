"""Local hosts that each have their own /etc/rocinante and /etc/systemd/system. Requires root."""

import shutil
import sys
from pathlib import Path
from typing import Final

import yaml

from rocinante.server.auth.policy import hash_token
from tests.e2e.ansible.local_hosts import FAKE_SYSTEMCTL, PRIVATE_ETC_SCRIPT, LocalHosts
from tests.e2e.ansible.secret_site import TLS_FILES
from tests.support.ca import CertificateAuthority

NODES: Final = ("a", "b", "c")
OLD_TOKEN: Final = "affinity-0123456789abcdef"
INTERPRETER_SCRIPT: Final = """\
#!/bin/sh
exec unshare --mount sh -ec '
    mount --bind "$0/etc" /etc/rocinante; mount --bind "$0/units" /etc/systemd/system; exec {python} "$@"
' {host} "$@"
"""
SYSTEMCTL_PROLOGUE: Final = """\
case "$*" in
try-reload-or-restart*) echo "$*" >>{root}/systemctl.log; exit ;;
"show --property=ActiveState rocinante@"*.service) echo ActiveState=active; exit ;;
*rocinante-affinity*) echo MainPID=0; echo ExecMainStartTimestampMonotonic=0; exit ;;
esac
"""


class SecureHosts(LocalHosts):
    """Three nodes, a proxy with the service `web`, and the host `monitor`."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, {"dc1": list(NODES)})
        script = f"mount -t tmpfs none /run\n{PRIVATE_ETC_SCRIPT}"
        self.prefix = ["unshare", "--mount", "sh", "-ec", script, str(root / "overlay")]
        systemctl = FAKE_SYSTEMCTL.format(root=root, python=sys.executable)
        self.write_script("systemctl", SYSTEMCTL_PROLOGUE.format(root=root) + systemctl)
        self.write_script("dpkg-query", "printf installed/1.0\n")
        self.proxy = self._isolate("proxy") | {"rocinante_affinity_services": {"web": {"backends": []}}}
        self.monitor = self._isolate("monitor") | {"scrape_directory": str(root / "scrape"), "scrape_owner": "root"}
        self.groups = {"rocinante_sticky_sessions": {"hosts": {"proxy": self.proxy}}}
        for name in NODES:
            self.hosts[name] |= self._isolate(name)
            (root / name / f"units/multi-user.target.wants/rocinante@{name}.service").touch()
            shutil.copy(root / name / "rocinante.yaml", root / name / "etc")
            (root / name / "etc/tokens").touch(0o600)
            (root / name / "etc/tokens").write_text("anonymous\n")

    def _isolate(self, name: str) -> dict[str, object]:
        host = self.root / name
        for directory in ("etc", "units/multi-user.target.wants"):
            (host / directory).mkdir(parents=True)
        (interpreter := host / "python").write_text(INTERPRETER_SCRIPT.format(python=sys.executable, host=host))
        interpreter.chmod(0o755)
        return {
            "ansible_connection": "local",
            "ansible_become": False,
            "ansible_pipelining": True,
            "ansible_python_interpreter": str(interpreter),
        }

    def secure(self) -> None:
        """Writes tokens, and certificates from a CA whose key is lost. The processes of the nodes do not read them."""
        authority = CertificateAuthority(self.root / "ca")
        caller = {"name": "ansible-affinity", "token": [hash_token(OLD_TOKEN)], "may": ["sessions: write web"]}
        for name in NODES:
            etc, issued = self.root / name / "etc", authority.files(name)
            (etc / "tls").mkdir()
            for kind, file in TLS_FILES.items():
                shutil.copy(getattr(issued, kind), etc / "tls" / file)
            (etc / "access.yaml").write_text(yaml.safe_dump({"callers": [caller]}, sort_keys=False))
            (etc / "tokens").write_text("node-0123456789abcdef\n")
            config = yaml.safe_load((etc / "rocinante.yaml").read_text())
            config["artifact"]["cluster"]["tls"] = {"plain": True} | {
                kind: f"/etc/rocinante/tls/{file}" for kind, file in TLS_FILES.items()
            }
            (etc / "rocinante.yaml").write_text(yaml.safe_dump(config))

    def read_access(self, node: str) -> str:
        return (self.root / node / "etc/access.yaml").read_text()

    def list_reloaded(self) -> list[str]:
        log = self.root / "systemctl.log"
        lines = log.read_text().splitlines() if log.exists() else []
        return [
            line.partition("@")[2].removesuffix(".service")
            for line in lines
            if line.startswith("try-reload-or-restart")
        ]

    def add_prometheus(self) -> None:
        self.groups["rocinante_prometheus"] = {"hosts": {"monitor": self.monitor}}
