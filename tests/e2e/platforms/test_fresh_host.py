"""Tests the README's two commands on a fresh Debian host with systemd, as root and as an ordinary user
(`make fresh-host`). They must succeed, and leave no service enabled, running or listening.

A lab has no route to a package mirror, so the steps that download use the local host's network. They still reach the
systemd of the test host. The cluster and the tests run in the lab's network."""

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.machine import Machine
from tests.e2e.hosts.names import USER
from tests.e2e.platforms.environments import clone_checkout, share_network_settings
from tests.e2e.platforms.prerequisites import INSTALL_PYTHON_SCRIPT, PYTHON, copy_micromamba
from tests.support.tools import load_tools

TEST_ARGUMENTS: Final = os.environ.get("ROCINANTE_TEST_ARGS", "-q --tb=short")
"""The arguments of `make test`."""
MAKE_RUN_SCRIPT: Final = """
{
    trap 'echo q' EXIT
    .venv/bin/rocinante --timeout 180s kv put greeting hello >&2
    timeout 120 sh -c 'until .venv/bin/rocinante backend list | grep sample; do sleep 1; done' >&2
    echo "packet sockets: $(ss --no-header --packet | wc -l)" >&2
} | make run
"""
SERVICES_SCRIPT: Final = """
systemctl list-unit-files --state=enabled --no-legend | awk '{ print "enabled", $1 }'
systemctl list-units --type=service --state=running --no-legend --plain | awk '{ print "running", $1 }'
ss --no-header --listening --numeric --tcp --udp | awk '{ print "listening", $1, $5 }'
ps -e -o stat=,comm= | awk '$1 !~ /Z/ && $2 !~ /^(ps|awk|bash)$/ { print "process", $2 }'
"""

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(3600)]


class FreshHost:
    """A test host with make, git and micromamba, and with this checkout in /src."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        files = Path(f"/proc/{machine.init_pid()}/root")
        self._network_variables = share_network_settings(files)
        shutil.copytree(clone_checkout(machine.directory / "src"), files / "src", symlinks=True)
        copy_micromamba(files)
        self.run("apt-get -q update; apt-get -q -y install --no-install-recommends make git", downloads=True)

    def run(self, script: str, user: str = "root", *, downloads: bool = False) -> str:
        """Runs a script in /src with the user's default environment, and returns its output."""
        variables = {"LANG": "C.UTF-8"} | (self._network_variables if downloads else {})
        namespaces = ["--mount", "--pid", "--uts", "--ipc"] if downloads else ["--all"]
        command = [
            "nsenter", *namespaces, f"--target={self._machine.init_pid()}", "--",
            "setpriv", "--reuid", user, "--regid", user, "--init-groups", "--reset-env",
            "env", "--chdir=/src", *(f"{name}={value}" for name, value in variables.items()),
            "bash", "-euo", "pipefail", "-c", script,
        ]  # fmt: skip
        result = subprocess.run(
            command, text=True, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
        )
        assert result.returncode == 0, f"{script}\n{result.stdout[-40_000:]}"
        return result.stdout

    def list_services(self) -> set[str]:
        return set(self.run(SERVICES_SCRIPT).splitlines())

    def check_make_run(self, user: str) -> None:
        self.run("make run ARGS=--help", user, downloads=True)
        output = self.run(MAKE_RUN_SCRIPT, user)
        assert "web UI http://127.0.0.1:8001/" in output
        assert "packet sockets: 0" in output, "nothing may capture the host's traffic"

    def check_make_test(self, user: str) -> str:
        """Runs `make test`, and returns the output of its setup and its tests."""
        output = self.run("make test ARGS=--version", user, downloads=True)
        output += self.run(f"make test ARGS={shlex.quote(TEST_ARGUMENTS)}", user)
        print(output[-3_000:])
        assert " passed" in output
        return output


@pytest.fixture
def host() -> Iterator[FreshHost]:
    with Lab("fresh", {"dc1": ["dc1a"]}) as lab:
        yield FreshHost(lab.machine("dc1a"))


def test_commands_as_ordinary_user_leave_no_service(host: FreshHost) -> None:
    services = host.list_services()
    host.run(f"chown -R {USER}: /src")
    assert f"Rocinante needs Python {PYTHON}" in host.run("! make run", USER)
    host.run(INSTALL_PYTHON_SCRIPT, downloads=True)
    advice = re.search(r"please install as root: (apt-get install .+)", host.run("! make run", USER))
    assert advice
    host.run(f"{advice[1]} -q -y --no-install-recommends", downloads=True)
    host.check_make_run(USER)
    host.check_make_test(USER)
    assert host.list_services() - services == set()


def test_commands_as_superuser_leave_no_service(host: FreshHost) -> None:
    services = host.list_services()
    host.run(INSTALL_PYTHON_SCRIPT, downloads=True)
    host.check_make_run("root")
    output = host.check_make_test("root")
    assert "is missing (package" not in output, "packaging/apt-test.txt must mark the tools of fast tests as fast"
    announcement = re.search(r"^installing with apt.*: (.*)", output, re.MULTILINE)
    assert announcement
    assert set(announcement[1].split()) <= {tool.package for tool in load_tools().values() if tool.is_for_fast_tests}
    assert host.list_services() - services == set()

    # The slow tests need packages whose services Debian enables and starts by default.
    host.run("packaging/bootstrap.sh apt nginx-light haproxy redis-server caddy", downloads=True)
    assert host.list_services() - services == set()
    host.run("systemctl preset nginx; systemctl start nginx")
    assert {"enabled nginx.service", "listening tcp 0.0.0.0:80"} <= host.list_services(), "the defaults are restored"
