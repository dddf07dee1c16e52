"""A lightweight test host for playbooks that install and remove the package. Requires root.

The host is an in-memory overlay on the local file system, with its own network namespace. dpkg, apt, their locks and
the package's prerm and postrm are real. The package is a small stub, and systemctl and the `rocinante` command are fake
scripts that keep their state in /run/test. All inventory hosts map to this one host."""

import gzip
import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import yaml

from tests.support.tools import ROOT

BIN: Final = Path(sys.executable).parent
FAKE_SYSTEMCTL: Final = """\
#!/bin/sh
cd /run/test
[ "$1" != --no-block ] || shift
case "$*" in
*ExecMainStartTimestamp*) echo @99999999999 ;;
show*) echo LoadState=loaded; echo "ActiveState=$(cat state)" ;;
is-enabled*) echo enabled ;;
*is-active*rocinante-*) exit 3 ;;
stop*) echo "$*" >>log; echo inactive >state; [ ! -e on-stop ] || sh on-stop ;;
start* | restart*)
    echo "$*" >>log
    [ ! -e on-start ] || sh on-start
    rocinante node && echo active >state ;;
esac
"""
FAKE_ROCINANTE: Final = """\
#!/bin/sh
cd /run/test
node() {
    printf '{"name": "%s", "role": "%s", "answered": %s, "version": "%s", ' "$@"
    printf '"leader": 1, "term": 1, "applied": 1, "commit": 1, "rules": %s, "alarms": []}' "$(cat rules)"
}
case "$1" in
node) exit NODE_STATUS ;;
members) cat members ;;
status)
    own=false; [ "$(cat state)" != active ] || own=SERVES
    peers="$(node b leader true "$(cat peers)"), $(node c follower true "$(cat peers)")"
    echo "{\\"nodes\\": [$(node a follower $own VERSION), $peers]}" ;;
esac
"""
INVENTORY: Final = {
    "all": {"vars": {"ansible_connection": "local", "ansible_become": False}, "hosts": {"retired": {}, "agent": {}}},
    "rocinante": {
        "vars": {"rocinante_cluster": "shop", "rocinante_datacenter": "dc1"},
        "hosts": {name: {"rocinante_address": f"127.0.0.{number}"} for number, name in enumerate("abc", 1)},
    },
}
_MOUNT_SCRIPT: Final = """\
set -e
place=$1; shift
mount -t tmpfs none "$place"; cd "$place"; mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
mount -t proc proc root/proc; mount -t tmpfs tmpfs root/run; mount --rbind /dev root/dev
for shared in "$@"; do mkdir -p "root$shared"; mount --bind "$shared" "root$shared"; done
ip link set lo up
exec chroot root sh -c 'echo ready; exec cat'
"""


def build_package(
    directory: Path, version: str, *, name: str = "rocinante", fault: str = "", releases: tuple[str, ...] = ()
) -> Path:
    """Builds a stub Debian package. `fault` selects what fails: `start`, `serve`, `depends`, `config`, or a maintainer
    script by name."""
    tree = directory / f"tree-{name}-{version}-{fault}"
    command = FAKE_ROCINANTE.replace("VERSION", version).replace("NODE_STATUS", "1" if fault == "start" else "0")
    control = f"Package: {name}\nVersion: {version}\nArchitecture: amd64\nMaintainer: none\nDescription: none\n"
    files = {
        "DEBIAN/control": control + ("Depends: python3 (>= 99)\n" if fault == "depends" else ""),
        "DEBIAN/conffiles": "/etc/default/rocinante\n",
        "DEBIAN/prerm": (ROOT / "packaging/deb/prerm").read_text(),
        "DEBIAN/postrm": (ROOT / "packaging/deb/postrm").read_text(),
        "DEBIAN/preinst": f"#!/bin/sh\nexit {int(fault == 'preinst')}\n",
        "DEBIAN/postinst": f"#!/bin/sh\n[ ! -e /run/test/postinst-fails ] && exit {int(fault == 'postinst')}\n",
        "etc/default/rocinante": "",
        "opt/rocinante/bin/python3": f'#!/bin/sh\n[ "{fault}" != config ] || ! echo "$5: unknown key" >&2\n',
        "opt/rocinante/lib/python3.11/site-packages/rocinante.pth": "/opt/rocinante/lib/python3\n",
        "opt/rocinante/lib/python3/rocinante/version.py": "DATA_FORMAT: Final = 11\n",
        "usr/bin/rocinante": command.replace("SERVES", "false" if fault == "serve" else "true"),
        "usr/share/doc/rocinante/CHANGELOG.md.gz": "",
    }
    for path, text in files.items():
        (tree / path).parent.mkdir(parents=True, exist_ok=True)
        (tree / path).write_text(text)
        (tree / path).chmod(0o755 if text.startswith("#!") else 0o644)
    changelog = "## Unreleased\n" + "".join(f"## {release}, 2026-01-01\n" for release in releases)
    (tree / "usr/share/doc/rocinante/CHANGELOG.md.gz").write_bytes(gzip.compress(changelog.encode()))
    package = directory / f"{name}_{version}_amd64.deb"
    subprocess.run(["dpkg-deb", "--build", tree, package], check=True, capture_output=True)
    shutil.rmtree(tree)
    return package


class OverlayHost:
    """A test host in an overlay of the local file system. `directory` is shared between the test and the host."""

    def __init__(self, pid: int, directory: Path, stack: ExitStack) -> None:
        self.directory = directory
        self._root = Path(f"/proc/{pid}/root")
        self._stack = stack
        self._prefix = [
            "nsenter", f"--target={pid}", "--mount", "--net", "--root", "--wd", "env", "-i", "LC_ALL=C.UTF-8",
            "PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/run/test", "ANSIBLE_PIPELINING=1",
            f"ANSIBLE_CONFIG={ROOT}/ansible/ansible.cfg", "ANSIBLE_NOCOLOR=1",
            f"ANSIBLE_CALLBACK_PLUGINS={ROOT}/tests/e2e/hosts/plugins",
        ]  # fmt: skip

    def sh(self, script: str) -> str:
        result = subprocess.run([*self._prefix, "sh", "-ec", script], capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout.strip()

    def write_file(self, path: str, text: str) -> None:
        file = self._root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(0o755 if text.startswith("#!") else 0o644)

    def existing_paths(self, *paths: str) -> list[str]:
        return self.sh(f"ls -d {' '.join(paths)} 2>/dev/null || true").split()

    def start_process(self, *command: str) -> subprocess.Popen[str]:
        """Starts a process that runs until the end of the test, and waits for its first line of output."""
        process = subprocess.Popen([*self._prefix, *command], stdout=subprocess.PIPE, text=True)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        assert process.stdout is not None
        assert process.stdout.readline()
        return process

    def package_status(self) -> str:
        return self.sh("dpkg-query --show --showformat='${db:Status-Status} ${Version}' rocinante || true")

    def run_playbook(
        self, playbook: str | list[dict[str, object]], *options: str, **variables: object
    ) -> tuple[int, str]:
        """Runs a playbook of the collection or a list of plays, and returns the exit status and the output."""
        if isinstance(playbook, str):
            file = ROOT / "ansible" / "playbooks" / playbook
        else:
            file = self.directory / "play.yml"
            file.write_text(yaml.safe_dump(playbook))
        defaults = {
            "ansible_python_interpreter": "/usr/bin/python3",
            "gate_patience_s": 0,
            "preflight_platform_checked": True,  # this host's systemd is a fake
        }
        extra = json.dumps(defaults | variables)
        command = [str(BIN / "ansible-playbook"), "-i", "/run/test/hosts.yml", "-e", extra, *options, str(file)]
        result = subprocess.run(
            [*self._prefix, *command], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
        )
        return result.returncode, " ".join((result.stdout + result.stderr).split())


@contextmanager
def overlay_host(directory: Path) -> Iterator[OverlayHost]:
    mount_point, shared = directory / "host", directory / "shared"
    mount_point.mkdir()
    shared.mkdir()
    arguments = [str(path) for path in (mount_point, ROOT, Path(sys.prefix).resolve(), shared)]
    command = ["unshare", "--mount", "--net", "sh", "-c", _MOUNT_SCRIPT, "sh", *arguments]
    with ExitStack() as stack:
        namespace_process = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        )
        assert namespace_process.stdout is not None
        assert namespace_process.stdout.readline() == b"ready\n"
        host = OverlayHost(namespace_process.pid, shared, stack)
        host.write_file("/usr/local/bin/systemctl", FAKE_SYSTEMCTL)
        state = {"state": "active", "rules": "8", "peers": "0.14.0", "log": "", "hosts.yml": yaml.safe_dump(INVENTORY)}
        for name, text in state.items():
            host.write_file(f"/run/test/{name}", text)
        # Hide the local package lists, as on an offline host, because apt takes seconds to read them.
        host.sh("mkdir -p /run/systemd/system; mount -t tmpfs none /var/lib/apt/lists")
        yield host
