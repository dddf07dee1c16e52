"""Tests package sources, failed upgrades, uninstall.yml and the preflight role (`make collection-test`, as root)."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.ansible.overlay_host import OverlayHost, build_package, overlay_host
from tests.support.tools import requires

pytestmark = [
    pytest.mark.extended,
    pytest.mark.root,
    pytest.mark.timeout(600),
    requires("/usr/lib/python3/dist-packages/apt"),
]

OLD: Final = "0.4.0"
NEW: Final = "0.5.0"
CACHE: Final = "/var/cache/rocinante"
SERVER: Final = "http://127.0.0.1:8000"
"""The URL of the package server, inside the host's network namespace."""
INSTALL: Final[list[dict[str, object]]] = [{"hosts": "a", "roles": ["install"]}]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[OverlayHost]:
    with overlay_host(tmp_path) as found:
        yield found


@pytest.fixture
def node(host: OverlayHost) -> OverlayHost:
    """Returns a host with the old version installed, as after a run of site.yml."""
    package = build_package(host.directory, OLD)
    host.sh(f"dpkg --install {package}; mkdir -p {CACHE}; cp {package} {CACHE}/rocinante_{OLD}.deb")
    return host


def serve(host: OverlayHost) -> None:
    host.start("python3", "-u", "-m", "http.server", "--bind=127.0.0.1", f"--directory={host.directory}", "8000")


def upgrade(host: OverlayHost, package: Path | str, **variables: object) -> tuple[int, str]:
    return host.play("upgrade.yml", "--limit=a", rocinante_package=str(package), **variables)


def last_error(output: str) -> str:
    return output.rpartition("fatal: ")[2]


# ---- Sources


def test_url_is_installed_only_with_its_checksum(host: OverlayHost) -> None:
    package = build_package(host.directory, NEW)
    url, digest = f"{SERVER}/{package.name}", hashlib.sha256(package.read_bytes()).hexdigest()
    serve(host)
    for checksum, message in (("", "needs rocinante_package_checksum"), (f"sha256:{'0' * 64}", "did not match")):
        status, output = host.play(INSTALL, rocinante_package=url, rocinante_package_checksum=checksum)
        assert (status != 0, message in output, host.existing(CACHE)) == (True, True, []), output
    status, output = host.play(INSTALL, rocinante_package=url, rocinante_package_checksum=f"sha256:{digest}")
    assert (status, host.installed()) == (0, f"installed {NEW}"), output
    package.unlink()
    status, output = host.play(INSTALL, rocinante_package=url, rocinante_package_checksum=f"sha256:{digest}")
    assert (status, "changed=0" in output) == (0, True), "the download must be cached"


REPOSITORY: Final = """\
mkdir -p dists/stable/main/binary-amd64
dpkg-scanpackages --multiversion . >dists/stable/main/binary-amd64/Packages
for name in ours other; do gpg --batch --passphrase '' --quick-generate-key $name ed25519 sign never; done
gpg --armor --export ours >ours.key
gpg --export other >other.key
cd dists/stable
list=main/binary-amd64/Packages
printf 'Suite: stable\\nDate: %s\\nArchitectures: amd64\\nComponents: main\\nSHA256:\\n %s %s %s\\n' \\
    "$(date -Ru)" "$(sha256sum $list | cut -c-64)" "$(stat -c %s $list)" $list >Release
gpg --local-user ours --clearsign --output InRelease Release
"""


@requires("gpg", "dpkg-scanpackages")
def test_repository_gives_pinned_version_with_valid_signature(node: OverlayHost) -> None:
    for version in (NEW, "0.5.1", "0.6.0"):
        build_package(node.directory, version)
    node.sh(f"trap 'gpgconf --kill gpg-agent' EXIT; cd {node.directory}\n{REPOSITORY}")
    serve(node)
    good = {"rocinante_apt_source": f"{SERVER} stable main", "rocinante_apt_key": f"{node.directory}/ours.key"}
    for package, variables, message in (
        (f"apt:{NEW}", {}, "needs an exact version"),
        ("apt:0.7.0", good, "The repository has these versions: 0.6.0 0.5.1 0.5.0 0.4.0"),
        (f"apt:{NEW}", good, "which is newer: ansible-playbook playbooks/upgrade.yml"),
        (f"apt:{NEW}", good | {"rocinante_apt_key": f"{node.directory}/other.key"}, "is not signed"),
    ):
        status, output = node.play(INSTALL, rocinante_package=package, **variables)
        assert (status != 0, message in output) == (True, True), output
    status, output = upgrade(node, f"apt:{NEW}", **good)
    assert (status, node.installed()) == (0, f"installed {NEW}"), output


def test_package_of_another_program_is_refused(host: OverlayHost) -> None:
    status, output = host.play(INSTALL, rocinante_package=str(build_package(host.directory, NEW, name="other")))
    assert (status != 0, "is the package other, not rocinante" in output) == (True, True), output


def test_second_run_finishes_interrupted_installation(host: OverlayHost) -> None:
    package = build_package(host.directory, NEW)
    host.sh(f"touch /run/test/postinst-fails; ! dpkg --install {package}; rm /run/test/postinst-fails")
    assert host.installed() == f"half-configured {NEW}"
    status, output = host.play(INSTALL, rocinante_package=str(package))
    assert (status, host.installed()) == (0, f"installed {NEW}"), output


def test_agent_host_gets_missing_package_and_keeps_another_version(host: OverlayHost) -> None:
    host.write("/etc/rocinante/rocinante.yaml", "")
    for version in (OLD, NEW):
        package = str(build_package(host.directory, version))
        status, output = host.play([{"hosts": "agent", "roles": ["agent"]}], rocinante_package=package)
        assert (status, host.installed()) == (0, f"installed {OLD}"), output
        assert (f"WARNING: agent keeps {OLD}" in output) == (version == NEW)


# ---- Upgrades


@pytest.mark.parametrize(
    ("version", "peers", "skipped"),
    [
        ("0.7.0~dev0.202601010000", OLD, "0.5, 0.6"),
        (NEW, "0.3.0", "0.4"),
        ("1.0.0", OLD, "0.5"),
        ("1.0.0", "0.4.1", ""),
        ("0.5.2", "0.5.0.dev0", ""),
    ],
)
def test_upgrade_refuses_to_skip_release(node: OverlayHost, version: str, peers: str, skipped: str) -> None:
    node.write("/run/test/peers", peers)
    releases = ("0.5.0", OLD, "0.3.0") if skipped else (OLD, "0.3.0")
    package = build_package(node.directory, version, releases=releases)
    tasks = [{"import_role": {"name": "gate"}}, {"import_role": {"name": "install", "tasks_from": "plan"}}]
    status, output = node.play([{"hosts": "a", "roles": ["facts"], "tasks": tasks}], rocinante_package=str(package))
    assert (status != 0) == bool(skipped), output
    assert (f"which skips release {skipped}." if skipped else f"{OLD} will be replaced with {version}") in output
    assert "changed=0" in output


def test_upgrade_refuses_unmet_dependency_before_stop(node: OverlayHost) -> None:
    status, output = upgrade(node, build_package(node.directory, NEW, fault="depends"))
    assert (status != 0, "python3 (>= 99)" in output, node.sh("cat /run/test/log")) == (True, True, ""), output


HOLD_LOCK: Final = """\
import fcntl, pathlib, sys, time
def wait(reached):
    while not reached():
        time.sleep(0.05)
def count(text):
    return pathlib.Path("/run/test/log").read_text().count(text)
file = open("/var/lib/dpkg/lock-frontend", "w")
if sys.argv[1] == "always":
    fcntl.lockf(file, fcntl.LOCK_EX)
    print("ready", flush=True)
    wait(lambda: False)
print("ready", flush=True)
wait(lambda: count("stop"))
fcntl.lockf(file, fcntl.LOCK_EX)
pathlib.Path("/run/test/locked").touch()
wait(lambda: sys.argv[1] == "briefly" and count("dpkg failed"))
"""
DPKG: Final = """\
#!/bin/sh
/usr/bin/dpkg "$@" || { status=$?; [ $status != 2 ] || echo dpkg failed >>/run/test/log; exit $status; }
"""


def test_upgrade_does_not_stop_node_while_dpkg_is_locked(node: OverlayHost) -> None:
    node.start("python3", "-c", HOLD_LOCK, "always")
    status, output = upgrade(node, build_package(node.directory, NEW), install_lock_timeout_s=1)
    assert (status != 0, "has held dpkg's lock on a for 1 s" in last_error(output)) == (True, True), output
    assert node.sh("cat /run/test/log") == ""


@pytest.mark.parametrize(("held", "version"), [("briefly", NEW), ("permanently", OLD)])
def test_upgrade_survives_lock_taken_after_stop(node: OverlayHost, held: str, version: str) -> None:
    node.write("/usr/local/bin/dpkg", DPKG)
    node.write("/run/test/on-stop", "until [ -e locked ]; do sleep 0.05; done")
    node.start("python3", "-c", HOLD_LOCK, held)
    status, output = upgrade(node, build_package(node.directory, NEW), install_lock_timeout_s=2)
    assert (status == 0) == (version == NEW), output
    assert "dpkg failed" in node.sh("cat /run/test/log")
    assert (node.installed(), node.sh("cat /run/test/state")) == (f"installed {version}", "active")


@pytest.mark.parametrize(
    ("fault", "note"),
    [
        ("preinst", "still has"),
        ("postinst", "was rolled back to"),
        ("start", "was rolled back to"),
        ("serve", "was rolled back to"),
    ],
)
def test_failed_upgrade_restores_previous_package(node: OverlayHost, fault: str, note: str) -> None:
    node.sh(f"touch {CACHE}/rocinante_0.4.9.deb")
    status, output = upgrade(node, build_package(node.directory, NEW, fault=fault))
    assert status != 0
    assert f"a {note} {OLD}." in last_error(output), output
    assert "a is serving" in last_error(output)
    assert (node.installed(), node.sh("cat /run/test/state")) == (f"installed {OLD}", "active")
    assert node.sh(f"ls {CACHE}").split() == [f"rocinante_{OLD}.deb", f"rocinante_{NEW}.deb"]


def test_failed_upgrade_keeps_new_package_after_rules_changed(node: OverlayHost) -> None:
    node.write("/run/test/on-start", "echo 5 >rules")
    status, output = upgrade(node, build_package(node.directory, NEW, fault="start"))
    assert (status != 0, node.installed()) == (True, f"installed {NEW}"), output
    assert f"{OLD} can no longer read the data" in last_error(output)
    assert "a is down" in last_error(output)
    assert f"rocinante_{OLD}.deb" not in last_error(output)


def test_failed_upgrade_without_previous_package_gives_working_command(node: OverlayHost) -> None:
    node.sh(f"mv {CACHE}/rocinante_{OLD}.deb /run/test")
    status, output = upgrade(node, build_package(node.directory, NEW, fault="start"))
    assert (status != 0, "a is down" in last_error(output)) == (True, True), output
    assert f"copy that package to {CACHE}/rocinante_{OLD}.deb" in last_error(output)
    command = last_error(output).partition("Bring it back with: ")[2].partition('"')[0]
    node.sh(f"mv /run/test/rocinante_{OLD}.deb {CACHE}; {command}")
    assert (node.installed(), node.sh("cat /run/test/state")) == (f"installed {OLD}", "active")


# ---- uninstall.yml

DATA: Final = "/var/lib/rocinante/a"
BACKUP: Final = "/var/backups/rocinante/old.snap"
FOREIGN_BACKUP: Final = "/var/backups/rocinante/other-host.snap"
KEEPALIVED: Final = "/etc/keepalived/keepalived.conf"
LINK: Final = "/etc/systemd/system/multi-user.target.wants/rocinante@a.service"
REMOVED: Final = (
    "/etc/rocinante/rocinante.yaml",
    "/etc/rocinante/tokens",
    "/etc/rocinante/tls/node.key",
    "/etc/default/rocinante",
    "/etc/systemd/system/rocinante@a.service.d/local.conf",
    "/etc/systemd/system/timers.target.wants/rocinante-backup.timer",
    "/etc/sysctl.d/60-rocinante-gateway.conf",
    LINK,
)


@pytest.fixture
def deployed(node: OverlayHost) -> OverlayHost:
    """Returns a node that is a member of dc1 and has a mounted data disk."""
    node.sh(f"mkdir -p {DATA}; mount -t tmpfs none {DATA}; mkdir {DATA}/lost+found")
    node.write(f"{DATA}/identity.json", json.dumps({"complete": True, "datacenter": "dc1", "node": "0a"}))
    for path in (*REMOVED, BACKUP, FOREIGN_BACKUP, f"{DATA}/log/1"):
        node.write(path, "")
    node.write("/var/lib/rocinante-backup/history.json", json.dumps({"backups": [{"path": BACKUP}]}))
    node.sh("id rocinante || useradd --system rocinante; chown rocinante /var/backups/rocinante")
    node.write("/run/test/members", json.dumps({"members": [{"name": "a", "id": "0a"}, {"name": "b", "id": "0b"}]}))
    return node


@pytest.mark.parametrize(
    ("confirm", "limit", "message"),
    [
        ("", "all", "-e uninstall_confirm=HOST,HOST"),
        ("all", "all", "The inventory has no host or datacenter all"),
        ("dc1", "a", "includes b, c, but the run excludes them"),
        ("a", "all", "playbooks/remove_node.yml -e membership_host=a"),
        ("a,b,c", "all", "is still a member of dc1"),
        ("retired", "all", "retired is still a member of dc1"),
    ],
)
def test_uninstall_refuses_before_any_change(deployed: OverlayHost, confirm: str, limit: str, message: str) -> None:
    status, output = deployed.play("uninstall.yml", f"--limit={limit}", uninstall_confirm=confirm)
    assert (status != 0, message in output) == (True, True), output
    assert (deployed.installed(), deployed.sh("cat /run/test/log")) == (f"installed {OLD}", "")


def test_uninstall_refuses_host_while_its_datacenter_is_silent(deployed: OverlayHost) -> None:
    deployed.sh("rm /run/test/members")
    status, output = deployed.play("uninstall.yml", uninstall_confirm="a")
    assert (status != 0, "a may still be a member of dc1" in output) == (True, True), output


def test_uninstall_of_retired_host_keeps_data_and_backups(deployed: OverlayHost) -> None:
    deployed.write("/run/test/members", json.dumps({"members": [{"name": "b", "id": "0b"}]}))
    deployed.write(KEEPALIVED, "# Of the role gateway.\n")
    status, output = deployed.play("uninstall.yml", "--check", uninstall_confirm="a")
    assert (status, sorted(deployed.existing(*REMOVED))) == (0, sorted(REMOVED)), output
    status, output = deployed.play("uninstall.yml", uninstall_confirm="a")
    assert (status, deployed.installed()) == (0, ""), output
    assert deployed.existing(*REMOVED, CACHE, "/etc/rocinante", "/opt/rocinante", KEEPALIVED) == []
    assert deployed.existing(BACKUP, f"{DATA}/log/1") == [BACKUP, f"{DATA}/log/1"]
    log = deployed.sh("cat /run/test/log")
    assert log.index("stop keepalived") < log.index("rocinante@*.service")


def test_uninstall_of_datacenter_deletes_data_on_request_and_is_repeatable(deployed: OverlayHost) -> None:
    variables = {"rocinante_cluster": "shop", "rocinante_datacenter": "dc1", "ansible_connection": "local"}
    deployed.write("/run/test/hosts.yml", json.dumps({"rocinante": {"vars": variables, "hosts": {"a": {}}}}))
    for is_repeat in (False, True):
        status, output = deployed.play(
            "uninstall.yml", uninstall_confirm="dc1", uninstall_data=True, uninstall_backups=True, ansible_become=False
        )
        assert (status, "changed=0" in output) == (0, is_repeat), output
        assert deployed.existing(*REMOVED, "/var/backups/rocinante/*", f"{DATA}/*") == [
            FOREIGN_BACKUP,
            f"{DATA}/lost+found",
        ]


def test_purge_empties_mounted_disk_and_keeps_backups(deployed: OverlayHost) -> None:
    deployed.sh("dpkg --purge rocinante")
    assert deployed.installed() == ""
    assert deployed.existing(CACHE, LINK, "/etc/rocinante", BACKUP, f"{DATA}/*") == [BACKUP, f"{DATA}/lost+found"]


# ---- Preflight


def preflight(host: OverlayHost, **variables: object) -> tuple[int, str]:
    facts = {"facts_node": {"name": "a", "port": 35001, "rest": 35002}, "facts_has_name": True}
    limits = {"preflight_disk_mib_min": 64, "preflight_memory_mib_min": 1}
    # Ansible detects systemd by the name of PID 1.
    host.sh("echo systemd >/run/test/comm; mount --bind /run/test/comm /proc/1/comm")
    return host.play([{"hosts": "a", "roles": ["preflight"]}], **facts, **limits, **variables)


@pytest.mark.parametrize(
    ("synchronized", "reserved", "warnings"),
    [("yes", "80,35000-35001,35002", []), ("no", "80,35002", ["not synchronized by NTP", "ports=80,35002,35001 in"])],
)
def test_preflight_warns_and_passes(host: OverlayHost, synchronized: str, reserved: str, warnings: list[str]) -> None:
    host.write("/usr/local/bin/timedatectl", f"#!/bin/sh\necho {synchronized}\n")
    host.sh(f"cd /proc/sys/net/ipv4; echo 32768 60999 >ip_local_port_range; echo {reserved} >ip_local_reserved_ports")
    status, output = preflight(host)
    assert (status, output.count("WARNING: ")) == (0, len(warnings)), output
    assert all(warning in output for warning in warnings), output


def test_preflight_measures_data_disk(host: OverlayHost) -> None:
    host.sh(f"mkdir -p {DATA}; mount -t tmpfs -o size=8m none {DATA}")
    status, output = preflight(host)
    assert (status != 0, f"8 MiB free in {DATA}, at least 64" in output) == (True, True), output
