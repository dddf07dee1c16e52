"""Tests for `rocinante proxy check` whether the agent can read the CA files of its services."""

import os
import pwd
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from rocinante.backends.settings import ServiceConfig

_AFFINITY_USER: Final = "rocinante-sessions"
_HAPROXY_USER: Final = "nobody"
"""It has the same access as the dynamic user of the HAProxy agent's unit."""
_HIDDEN_DIRECTORIES: Final = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")
"""The directories that the units hide with systemd's ProtectHome and PrivateTmp."""


def check_ca_files(services: Iterable[ServiceConfig], *, is_haproxy: bool) -> list[str]:
    """Returns a problem for each file that the agent's unit cannot read. Only root can test another user's access, and
    only a host with the package has those units."""
    users = {user.pw_name: user for user in pwd.getpwall()}
    if os.geteuid() != 0 or _AFFINITY_USER not in users:
        return []
    user = users[_HAPROXY_USER if is_haproxy else _AFFINITY_USER]
    return [
        f"services.{service.name}.tls.ca: no backend can pass its check, because {cause}"
        for service in services
        if service.protocol.uses_tls and (cause := _explain_unreadable(service.tls.ca, user))
    ]


def _explain_unreadable(path: Path, user: pwd.struct_passwd) -> str:
    if not path.exists():
        return f"{path} does not exist"
    if hidden := next(filter(path.resolve().is_relative_to, _HIDDEN_DIRECTORIES), None):
        return f"systemd hides {hidden} from the agent; move {path} to /etc/ssl"
    groups = os.getgrouplist(user.pw_name, user.pw_gid)
    if subprocess.call(["test", "-r", path], user=user.pw_uid, group=user.pw_gid, extra_groups=groups):
        return f"the agent's user cannot read {path}; let all users read it, and enter its directories"
    return ""
