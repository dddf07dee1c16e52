"""Tests `make run`, `make test-all` and the Debian package on a minimal installation of each supported distribution
(`make distributions`).

Each system is a chroot in an overlay on a base file system from `tests.e2e.hosts`, and starts without a compiler."""

import os
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts import tree
from tests.e2e.platforms.environments import PLATFORMS_DIR, clone_checkout, share_network_settings
from tests.e2e.platforms.prerequisites import INSTALL_PYTHON_SCRIPT, copy_micromamba

SYSTEMS: Final = ("debian", "debian13", "ubuntu")
PACKAGE_BUILDERS: Final = {"debian": "debian13", "debian13": "debian", "ubuntu": "ubuntu"}
"""The system that builds the package for each target. The oldest and the newest systems build for each other."""
SELECTED_TESTS: Final = (
    "test_leveldb.py",
    "test_migration.py",
    "test_wheel.py",
    "test_etcdctl.py",
    "test_certificate.py",
    "test_playbooks_pass_syntax_check",
)
"""The tests that `make test-all` runs on each system, after collecting all tests. ROCINANTE_TEST_ARGS overrides
them."""
ENTER_ROOT_SCRIPT: Final = """
mount -t overlay -o "lowerdir=$1,upperdir=upper,workdir=work" overlay root
mount -t proc proc root/proc
mount -t tmpfs tmpfs root/run
mount --rbind /dev root/dev
mount --rbind /sys root/sys
cd root
mkdir -p .host
pivot_root . .host
umount --lazy /.host
exec /bin/bash -euo pipefail -c "$2"
"""
MAKE_RUN_SCRIPT: Final = """
cd /src
mkfifo /run/keyboard
exec 3<>/run/keyboard
make run <&3 &
.venv/bin/rocinante --timeout 180s kv put greeting hello
[ "$(.venv/bin/rocinante --timeout 60s kv get --raw greeting)" = hello ]
kill -0 $!
"""

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(7200)]


class ChrootSystem:
    """A freshly installed distribution that uses the local host's DNS server and CA certificates. Files persist between
    scripts, but processes and mounts do not."""

    def __init__(self, name: str, directory: Path) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(tree.SYSTEM_ENV_VAR, name)
            self._tree, recipe = tree.ensure_tree(), tree.selected_system()
        self._directory = directory
        self.files = directory / "upper"
        for part in ("upper/etc/apt/apt.conf.d", "work", "root"):
            (directory / part).mkdir(parents=True)
        self._network_variables = share_network_settings(self.files)
        (self.files / "etc/hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")
        (self.files / "etc/apt/apt.conf.d/90unsafe-io").write_text('DPkg::Options:: "--force-unsafe-io";\n')
        components = "main universe" if name == "ubuntu" else "main"  # as in a default installation
        (self.files / "etc/apt/sources.list").write_text(f"deb {recipe.mirror} {recipe.suite} {components}\n")
        self.run(
            "printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d\n"
            "dpkg --purge python3-plyvel libleveldb1d; apt-get -q update"
        )

    def run(self, script: str, *, network: bool = True) -> str:
        """Runs a script as root and returns its output. Without `network`, it has only a private loopback interface."""
        variables = self._network_variables | {
            "PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME": "/root", "LC_ALL": "C.UTF-8",
            "DEBIAN_FRONTEND": "noninteractive",
        }  # fmt: skip
        unshare = ["unshare", "--mount", "--pid", "--fork", "--kill-child"]
        if not network:
            unshare, script = [*unshare, "--net"], f"ip link set lo up\n{script}"
        # Keep a shell as PID 1, even during the last command, so that orphans are reaped.
        command = [*unshare, "/bin/sh", "-ec", ENTER_ROOT_SCRIPT, "enter", str(self._tree), f"{script}\nexit"]
        result = subprocess.run(
            command, cwd=self._directory, env=variables, text=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip
        assert result.returncode == 0, f"{script}\n{result.stdout[-20_000:]}"
        return result.stdout


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Yields a directory that is removed afterward, because each system takes gigabytes."""
    path = tmp_path_factory.mktemp("systems")
    yield path
    shutil.rmtree(path)


@pytest.fixture(scope="module")
def developer_system(directory: Path) -> Callable[[str], ChrootSystem]:
    """Returns a factory for systems with the README's prerequisites (Python, make, git) and this checkout in /src."""

    @cache
    def create_system(name: str) -> ChrootSystem:
        system = ChrootSystem(name, directory / f"developer-{name}")
        clone_checkout(system.files / "src")
        copy_micromamba(system.files)
        system.run(f"apt-get -q -y install --no-install-recommends make git{INSTALL_PYTHON_SCRIPT}")
        return system

    return create_system


@pytest.mark.parametrize("name", SYSTEMS)
def test_make_run_serves_put_and_get(developer_system: Callable[[str], ChrootSystem], name: str) -> None:
    system = developer_system(name)
    system.run("make -C /src setup")  # the first step of `make run`, and the only one that needs the network
    system.run(MAKE_RUN_SCRIPT, network=False)


@pytest.mark.parametrize("name", SYSTEMS)
def test_package_installs_and_runs_node(
    developer_system: Callable[[str], ChrootSystem], directory: Path, name: str
) -> None:
    builder = developer_system(PACKAGE_BUILDERS[name])
    builder.run("make -C /src package")
    (package,) = (builder.files / "src" / "dist").glob("*.deb")
    host = ChrootSystem(name, directory / f"host-{name}")
    shutil.copytree(PLATFORMS_DIR, host.files / "srv")
    shutil.copy(package, host.files / "srv" / "rocinante.deb")
    host.run("apt-get -q -y purge '?installed ?name(python3)'; [ ! -e /usr/bin/python3 ]")
    host.run("dpkg --install /srv/rocinante.deb", network=False)
    python = "/opt/rocinante/bin/python3"
    as_service = f"setpriv --reuid rocinante --regid rocinante --clear-groups {python} -I"
    host.run(f"{as_service} /srv/smoke.py /usr/bin/rocinante {python} 35001 8001", network=False)
    host.run("dpkg --purge rocinante; [ ! -e /opt/rocinante ]")


@pytest.mark.parametrize("name", SYSTEMS)
def test_make_test_installs_tools_and_passes(developer_system: Callable[[str], ChrootSystem], name: str) -> None:
    arguments = os.environ.get("ROCINANTE_TEST_ARGS", f"-q -k '{' or '.join(SELECTED_TESTS)}'")
    # With CI=true, a missing tool fails its tests. Use one process, because each worker would collect all tests.
    output = developer_system(name).run(f"CI=true make -C /src test-all PARALLEL= ARGS={shlex.quote(arguments)}")
    print(output[-2_000:])
    assert " passed" in output
