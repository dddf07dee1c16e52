"""Tests package sources, failed upgrades, uninstall.yml and the preflight role (`make collection-test`, as root)."""

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.ansible.commands import COLLECTION, load_yaml
from tests.e2e.ansible.overlay_host import INVENTORY, OverlayHost, build_package, overlay_host
from tests.support.tools import requires

pytestmark = [
    pytest.mark.extended,
    pytest.mark.root,
    pytest.mark.timeout(600),
    requires("/usr/lib/python3/dist-packages/apt"),
]

OLD_VERSION: Final = "0.14.0"
NEW_VERSION: Final = "0.15.0"
CACHE_DIR: Final = "/var/cache/rocinante"
SERVER_URL: Final = "http://127.0.0.1:8000"
"""The URL of the package server, inside the host's network namespace."""
PROXY_GROUP: Final = {"rocinante_sticky_sessions": {"hosts": {"agent": {}}}}
AGENT_TOKEN: Final = "new-0123456789abcdef"
INSTALL_PLAYS: Final[list[dict[str, object]]] = [{"hosts": "a", "roles": ["install"]}]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[OverlayHost]:
    with overlay_host(tmp_path) as overlay:
        yield overlay


@pytest.fixture
def node(host: OverlayHost) -> OverlayHost:
    """Returns a host with the old version installed, as after a run of site.yml."""
    package = build_package(host.directory, OLD_VERSION)
    host.sh(f"dpkg --install {package}; mkdir -p {CACHE_DIR}; cp {package} {CACHE_DIR}/rocinante_{OLD_VERSION}.deb")
    return host


def start_http_server(host: OverlayHost) -> None:
    host.start_process(
        "python3", "-u", "-m", "http.server", "--bind=127.0.0.1", f"--directory={host.directory}", "8000"
    )


def run_upgrade(host: OverlayHost, package: Path | str, **variables: object) -> tuple[int, str]:
    return host.run_playbook("upgrade.yml", "--limit=a", rocinante_package=str(package), **variables)


def last_error(output: str) -> str:
    return output.rpartition("fatal: ")[2]


# ---- Sources


def test_url_install_requires_matching_checksum(host: OverlayHost) -> None:
    package = build_package(host.directory, NEW_VERSION)
    url, digest = f"{SERVER_URL}/{package.name}", hashlib.sha256(package.read_bytes()).hexdigest()
    start_http_server(host)
    for checksum, message in (("", "needs rocinante_package_checksum"), (f"sha256:{'0' * 64}", "did not match")):
        status, output = host.run_playbook(INSTALL_PLAYS, rocinante_package=url, rocinante_package_checksum=checksum)
        assert (status != 0, message in output, host.existing_paths(CACHE_DIR)) == (True, True, []), output
    status, output = host.run_playbook(
        INSTALL_PLAYS, rocinante_package=url, rocinante_package_checksum=f"sha256:{digest}"
    )
    assert (status, host.package_status()) == (0, f"installed {NEW_VERSION}"), output
    package.unlink()
    status, output = host.run_playbook(
        INSTALL_PLAYS, rocinante_package=url, rocinante_package_checksum=f"sha256:{digest}"
    )
    assert (status, "changed=0" in output) == (0, True), "the download must be cached"


CREATE_REPOSITORY_SCRIPT: Final = """\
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
def test_apt_install_requires_pinned_version_and_signature(node: OverlayHost) -> None:
    for version in (NEW_VERSION, "0.15.1", "0.16.0"):
        build_package(node.directory, version)
    node.sh(f"trap 'gpgconf --kill gpg-agent' EXIT; cd {node.directory}\n{CREATE_REPOSITORY_SCRIPT}")
    start_http_server(node)
    valid_source = {
        "rocinante_apt_source": f"{SERVER_URL} stable main",
        "rocinante_apt_key": f"{node.directory}/ours.key",
    }
    for package, variables, message in (
        (f"apt:{NEW_VERSION}", {}, "needs an exact version"),
        ("apt:0.17.0", valid_source, "The repository has these versions: 0.16.0 0.15.1 0.15.0 0.14.0"),
        (f"apt:{NEW_VERSION}", valid_source, "which is newer: ansible-playbook playbooks/upgrade.yml"),
        (f"apt:{NEW_VERSION}", valid_source | {"rocinante_apt_key": f"{node.directory}/other.key"}, "is not signed"),
    ):
        status, output = node.run_playbook(INSTALL_PLAYS, rocinante_package=package, **variables)
        assert (status != 0, message in output) == (True, True), output
    status, output = run_upgrade(node, f"apt:{NEW_VERSION}", **valid_source)
    assert (status, node.package_status()) == (0, f"installed {NEW_VERSION}"), output


def test_install_rejects_unrelated_package(host: OverlayHost) -> None:
    status, output = host.run_playbook(
        INSTALL_PLAYS, rocinante_package=str(build_package(host.directory, NEW_VERSION, name="other"))
    )
    assert (status != 0, "is the package other, not rocinante" in output) == (True, True), output


def test_rerun_completes_interrupted_installation(host: OverlayHost) -> None:
    package = build_package(host.directory, NEW_VERSION)
    host.sh(f"touch /run/test/postinst-fails; ! dpkg --install {package}; rm /run/test/postinst-fails")
    assert host.package_status() == f"half-configured {NEW_VERSION}"
    status, output = host.run_playbook(INSTALL_PLAYS, rocinante_package=str(package))
    assert (status, host.package_status()) == (0, f"installed {NEW_VERSION}"), output


def test_agent_role_installs_package_only_if_missing(host: OverlayHost) -> None:
    host.write_file("/etc/rocinante/rocinante.yaml", "")
    for version in (OLD_VERSION, NEW_VERSION):
        package = str(build_package(host.directory, version))
        play: dict[str, object] = {
            "hosts": "agent",
            "roles": ["agent"],
            "tasks": [{"import_role": {"name": "agent", "tasks_from": "verify"}}],
        }
        status, output = host.run_playbook([play], rocinante_package=package, rocinante_agent_token=AGENT_TOKEN)
        assert (status != 0, host.package_status()) == (version == NEW_VERSION, f"installed {OLD_VERSION}"), output
        assert ("playbooks/upgrade.yml replaces it" in output) == (version == NEW_VERSION)


def test_upgrade_names_the_playbook_for_an_agent_host_that_it_left_out(node: OverlayHost) -> None:
    node.write_file("/run/test/hosts.yml", json.dumps(INVENTORY | PROXY_GROUP))
    status, output = run_upgrade(node, build_package(node.directory, NEW_VERSION))
    assert status == 0, output
    assert "Left out: b, c, agent Next: " in output
    assert "When they are back, run upgrade.yml with the same package" in output


def test_site_playbook_leaves_an_agent_host_with_another_version_unchanged(node: OverlayHost) -> None:
    """Runs the plays of the agents and the final checks, which must also report the node's tokens."""
    node.write_file("/run/test/hosts.yml", json.dumps(INVENTORY | PROXY_GROUP))
    node.write_file("/etc/rocinante/tokens", "anonymous\n")
    config = {"artifact": {"cluster": {"name": "shop", "auth": {"tokenFile": "/etc/rocinante/tokens"}}}}
    node.write_file("/etc/rocinante/rocinante.yaml", json.dumps(config))
    node.sh("groupadd --force rocinante")
    tasks = [{"import_role": {"name": "configure", "tasks_from": "secrets"}}]
    status, output = node.run_playbook([{"hosts": "a", "tasks": tasks}], rocinante_tokens=["anonymous"])
    assert status == 0, output
    plays = load_yaml("playbooks", "site.yml")
    plays = plays[[play["name"] for play in plays].index("Prepare the hosts of the agents") :]
    for play in plays:
        play["vars_files"] = [str(COLLECTION / "roles/facts/vars/main.yml")]
    status, output = node.run_playbook(
        [{"hosts": "a", "roles": ["facts"]}, *plays],
        "--limit=a,agent",
        rocinante_package=str(build_package(node.directory, NEW_VERSION)),
        rocinante_tokens=[AGENT_TOKEN],
        rocinante_agent_token=AGENT_TOKEN,
    )
    assert status != 0
    assert f"The agents of agent were not changed: the host has {OLD_VERSION}" in output, output
    assert "playbooks/upgrade.yml replaces it" in output
    assert "differ from rocinante_tokens, so it still accepts any client" in output
    assert output.count("changed=0") == 2
    assert node.sh("cat /run/test/log") == ""


@pytest.mark.parametrize("entry_point", ["programs", "main"])
def test_install_fetches_missing_package_lists(host: OverlayHost, entry_point: str) -> None:
    """`main` needs the lists for a dependency of the package."""
    host.sh("""
        mkdir /srv/repository; cd /srv/repository
        for name in lab-tool rocinante; do
            mkdir -p $name/DEBIAN
            printf 'Package: %s\\nVersion: 1\\nArchitecture: all\\n' $name >$name/DEBIAN/control
        done
        echo 'Depends: lab-tool' >>rocinante/DEBIAN/control
        dpkg-deb --build lab-tool; dpkg-deb --build rocinante
        (cat lab-tool/DEBIAN/control; echo Filename: ./lab-tool.deb; stat -c 'Size: %s' lab-tool.deb) >Packages
        echo "SHA256: $(sha256sum <lab-tool.deb | cut -c -64)" >>Packages
        rm -f /etc/apt/sources.list.d/*; echo "deb [trusted=yes] file:$PWD ./" >/etc/apt/sources.list
    """)
    task = {"import_role": {"name": "install", "tasks_from": entry_point}}
    play: dict[str, object] = {"hosts": "agent", "tasks": [task]}
    for is_repeat in (False, True):
        status, output = host.run_playbook(
            [play], install_apt_names=["lab-tool"], rocinante_package="/srv/repository/rocinante.deb"
        )
        assert (status, "changed=0" in output) == (0, is_repeat), output
    assert "install ok installed" in host.sh("dpkg --status lab-tool")


# ---- Upgrades


@pytest.mark.parametrize(
    ("version", "peers", "skipped"),
    [
        ("0.17.0~dev0.202601010000", OLD_VERSION, "0.15, 0.16"),
        (NEW_VERSION, "0.13.0", "0.14"),
        ("1.0.0", OLD_VERSION, "0.15"),
        ("1.0.0", "0.14.1", ""),
        ("0.15.2", "0.15.0.dev0", ""),
    ],
)
def test_upgrade_rejects_skipped_release(node: OverlayHost, version: str, peers: str, skipped: str) -> None:
    node.write_file("/run/test/peers", peers)
    releases = ("0.15.0", OLD_VERSION, "0.13.0") if skipped else (OLD_VERSION, "0.13.0")
    package = build_package(node.directory, version, releases=releases)
    tasks = [{"import_role": {"name": "gate"}}, {"import_role": {"name": "install", "tasks_from": "plan"}}]
    status, output = node.run_playbook(
        [{"hosts": "a", "roles": ["facts"], "tasks": tasks}], rocinante_package=str(package)
    )
    assert (status != 0) == bool(skipped), output
    assert (
        f"which skips release {skipped}." if skipped else f"{OLD_VERSION} will be replaced with {version}"
    ) in output
    assert "changed=0" in output


@pytest.mark.parametrize("playbook", ["upgrade.yml", INSTALL_PLAYS], ids=["rollback", "installation"])
def test_package_before_0_11_is_rejected(host: OverlayHost, playbook: str | list[dict[str, object]]) -> None:
    host.sh(f"dpkg --install {build_package(host.directory, '0.11.0')}")
    host.write_file("/run/test/peers", "0.11.0")
    package = str(build_package(host.directory, "0.10.0"))
    status, output = host.run_playbook(playbook, "--limit=a", rocinante_package=package)
    assert status != 0
    assert "is 0.10.0, and this collection needs 0.11 or later" in last_error(output), output
    assert "changed=0" in output
    assert host.package_status() == "installed 0.11.0"


def test_rollback_rejects_unreadable_configuration_before_stopping_node(node: OverlayHost) -> None:
    node.sh("mkdir -p /etc/rocinante; touch /etc/rocinante/rocinante.yaml")
    status, output = run_upgrade(node, build_package(node.directory, "0.13.0", fault="config"))
    assert status != 0
    assert "with 0.13.0: /etc/rocinante/rocinante.yaml: unknown key" in last_error(output), output
    assert "Stop the node" not in output


def test_upgrade_rejects_unmet_dependency_before_stopping_node(node: OverlayHost) -> None:
    status, output = run_upgrade(node, build_package(node.directory, NEW_VERSION, fault="depends"))
    assert (status != 0, "python3 (>= 99)" in output, node.sh("cat /run/test/log")) == (True, True, ""), output


HOLD_LOCK_SCRIPT: Final = """\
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
DPKG_WRAPPER: Final = """\
#!/bin/sh
/usr/bin/dpkg "$@" || { status=$?; [ $status != 2 ] || echo dpkg failed >>/run/test/log; exit $status; }
"""


def test_upgrade_leaves_node_running_while_dpkg_locked(node: OverlayHost) -> None:
    node.start_process("python3", "-c", HOLD_LOCK_SCRIPT, "always")
    status, output = run_upgrade(node, build_package(node.directory, NEW_VERSION), install_lock_timeout_s=1)
    assert (status != 0, "has held dpkg's lock on a for 1 s" in last_error(output)) == (True, True), output
    assert node.sh("cat /run/test/log") == ""


@pytest.mark.parametrize(("held", "version"), [("briefly", NEW_VERSION), ("permanently", OLD_VERSION)])
def test_upgrade_survives_dpkg_lock_acquired_after_stop(node: OverlayHost, held: str, version: str) -> None:
    node.write_file("/usr/local/bin/dpkg", DPKG_WRAPPER)
    node.write_file("/run/test/on-stop", "until [ -e locked ]; do sleep 0.05; done")
    node.start_process("python3", "-c", HOLD_LOCK_SCRIPT, held)
    status, output = run_upgrade(node, build_package(node.directory, NEW_VERSION), install_lock_timeout_s=2)
    assert (status == 0) == (version == NEW_VERSION), output
    assert "dpkg failed" in node.sh("cat /run/test/log")
    assert (node.package_status(), node.sh("cat /run/test/state")) == (f"installed {version}", "active")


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
    node.sh(f"touch {CACHE_DIR}/rocinante_0.14.9.deb")
    node.write_file("/run/test/on-start", "echo 9 >rules")  # the new release finalizes the previous upgrade
    status, output = run_upgrade(node, build_package(node.directory, NEW_VERSION, fault=fault))
    assert status != 0
    assert f"a {note} {OLD_VERSION}." in last_error(output), output
    assert "a is serving" in last_error(output)
    assert (node.package_status(), node.sh("cat /run/test/state")) == (f"installed {OLD_VERSION}", "active")
    assert node.sh(f"ls {CACHE_DIR}").split() == [f"rocinante_{OLD_VERSION}.deb", f"rocinante_{NEW_VERSION}.deb"]


def test_upgrade_reports_the_hold(node: OverlayHost) -> None:
    node.write_file("/run/test/on-start", """echo '8, "upgrade_held": true' >rules""")
    status, output = run_upgrade(node, build_package(node.directory, NEW_VERSION))
    assert status == 0, output
    assert "The upgrade of dc1 is held at cluster version 8" in output


def test_failed_upgrade_without_cached_package_prints_recovery_command(node: OverlayHost) -> None:
    node.sh(f"mv {CACHE_DIR}/rocinante_{OLD_VERSION}.deb /run/test")
    status, output = run_upgrade(node, build_package(node.directory, NEW_VERSION, fault="start"))
    assert (status != 0, "a is down" in last_error(output)) == (True, True), output
    assert f"copy that package to {CACHE_DIR}/rocinante_{OLD_VERSION}.deb" in last_error(output)
    command = last_error(output).partition("Bring it back with: ")[2].partition('"')[0]
    node.sh(f"mv /run/test/rocinante_{OLD_VERSION}.deb {CACHE_DIR}; {command}")
    assert (node.package_status(), node.sh("cat /run/test/state")) == (f"installed {OLD_VERSION}", "active")


# ---- uninstall.yml

DATA_DIR: Final = "/var/lib/rocinante/a"
BACKUP: Final = "/var/backups/rocinante/old.snap"
FOREIGN_BACKUP: Final = "/var/backups/rocinante/other-host.snap"
KEEPALIVED_CONFIG: Final = "/etc/keepalived/keepalived.conf"
UNIT_SYMLINK: Final = "/etc/systemd/system/multi-user.target.wants/rocinante@a.service"
REMOVED_PATHS: Final = (
    "/etc/rocinante/rocinante.yaml",
    "/etc/rocinante/tokens",
    "/etc/rocinante/tls/node.key",
    "/etc/default/rocinante",
    "/etc/systemd/system/rocinante@a.service.d/local.conf",
    "/etc/systemd/system/timers.target.wants/rocinante-backup.timer",
    "/etc/sysctl.d/60-rocinante-gateway.conf",
    "/etc/systemd/networkd.conf.d/rocinante-gateway.conf",
    UNIT_SYMLINK,
)


@pytest.fixture
def deployed(node: OverlayHost) -> OverlayHost:
    """Returns a node that is a member of dc1 and has a mounted data disk."""
    node.sh(f"mkdir -p {DATA_DIR}; mount -t tmpfs none {DATA_DIR}; mkdir {DATA_DIR}/lost+found")
    node.write_file(f"{DATA_DIR}/identity.json", json.dumps({"complete": True, "datacenter": "dc1", "node": "0a"}))
    for path in (*REMOVED_PATHS, BACKUP, FOREIGN_BACKUP, f"{DATA_DIR}/log/1"):
        node.write_file(path, "")
    node.write_file("/var/lib/rocinante-backup/history.json", json.dumps({"backups": [{"path": BACKUP}]}))
    node.sh("id rocinante || useradd --system rocinante; chown rocinante /var/backups/rocinante")
    node.write_file(
        "/run/test/members", json.dumps({"members": [{"name": "a", "id": "0a"}, {"name": "b", "id": "0b"}]})
    )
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
def test_uninstall_validates_before_any_change(deployed: OverlayHost, confirm: str, limit: str, message: str) -> None:
    status, output = deployed.run_playbook("uninstall.yml", f"--limit={limit}", uninstall_confirm=confirm)
    assert (status != 0, message in output) == (True, True), output
    assert (deployed.package_status(), deployed.sh("cat /run/test/log")) == (f"installed {OLD_VERSION}", "")


def test_uninstall_rejects_host_of_unresponsive_datacenter(deployed: OverlayHost) -> None:
    deployed.sh("rm /run/test/members")
    status, output = deployed.run_playbook("uninstall.yml", uninstall_confirm="a")
    assert (status != 0, "a may still be a member of dc1" in output) == (True, True), output


def test_uninstall_retired_host_keeps_data_and_backups(deployed: OverlayHost) -> None:
    deployed.write_file("/run/test/members", json.dumps({"members": [{"name": "b", "id": "0b"}]}))
    deployed.write_file(KEEPALIVED_CONFIG, "# Of the role gateway.\n")
    status, output = deployed.run_playbook("uninstall.yml", "--check", uninstall_confirm="a")
    assert (status, sorted(deployed.existing_paths(*REMOVED_PATHS))) == (0, sorted(REMOVED_PATHS)), output
    status, output = deployed.run_playbook("uninstall.yml", uninstall_confirm="a")
    assert (status, deployed.package_status()) == (0, ""), output
    assert (
        deployed.existing_paths(*REMOVED_PATHS, CACHE_DIR, "/etc/rocinante", "/opt/rocinante", KEEPALIVED_CONFIG) == []
    )
    assert deployed.existing_paths(BACKUP, f"{DATA_DIR}/log/1") == [BACKUP, f"{DATA_DIR}/log/1"]
    log = deployed.sh("cat /run/test/log")
    assert log.index("stop keepalived") < log.index("rocinante@*.service")


def test_uninstall_datacenter_deletes_data_idempotently(deployed: OverlayHost) -> None:
    variables = {"rocinante_cluster": "shop", "rocinante_datacenter": "dc1", "ansible_connection": "local"}
    deployed.write_file("/run/test/hosts.yml", json.dumps({"rocinante": {"vars": variables, "hosts": {"a": {}}}}))
    for is_repeat in (False, True):
        status, output = deployed.run_playbook(
            "uninstall.yml", uninstall_confirm="dc1", uninstall_data=True, uninstall_backups=True, ansible_become=False
        )
        assert (status, "changed=0" in output) == (0, is_repeat), output
        assert deployed.existing_paths(*REMOVED_PATHS, "/var/backups/rocinante/*", f"{DATA_DIR}/*") == [
            FOREIGN_BACKUP,
            f"{DATA_DIR}/lost+found",
        ]


@pytest.mark.parametrize(
    ("variables", "installed", "is_removed"),
    [({"rocinante_datacenter": "dc2"}, "dc2", True), ({}, "dc2", True), ({}, "dc1", False)],
)
def test_uninstall_datacenter_includes_its_agents(
    node: OverlayHost, variables: dict[str, str], installed: str, is_removed: bool
) -> None:
    nodes = {"a": {"rocinante_datacenter": "dc1"}, "b": {"rocinante_datacenter": "dc2"}}
    inventory = {
        "all": {"vars": {"rocinante_cluster": "shop", "ansible_connection": "local"}},
        "rocinante": {"hosts": nodes},
        "rocinante_rate_limits": {"hosts": {"limiter": variables, "other": nodes["a"]}},
        "brokers": {"hosts": {"broker": nodes["b"]}},
    }
    node.write_file("/run/test/hosts.yml", json.dumps(inventory))
    config = {"artifact": {"cluster": {"name": "shop", "datacenter": installed}}}
    node.write_file("/etc/rocinante/rocinante.yaml", json.dumps(config))
    status, output = node.run_playbook("uninstall.yml", "--check", uninstall_confirm="dc2", ansible_become=False)
    assert status == 0, output
    assert f"Take {'b, limiter' if is_removed else 'b'} out" in output


def test_purge_keeps_data_and_backups(deployed: OverlayHost) -> None:
    assert "kept the node's data in /var/lib/rocinante" in deployed.sh("dpkg --purge rocinante")
    assert deployed.package_status() == ""
    kept = [BACKUP, f"{DATA_DIR}/log/1"]
    assert deployed.existing_paths(CACHE_DIR, UNIT_SYMLINK, "/etc/rocinante", *kept) == kept


# ---- Preflight


def run_preflight(host: OverlayHost, **variables: object) -> tuple[int, str]:
    facts = {"facts_node": {"name": "a", "port": 35001, "rest": 35002}, "facts_has_name": True}
    facts["preflight_platform_checked"] = False  # the platform check also gathers the facts of the host
    limits = {"preflight_disk_mib_min": 64, "preflight_memory_mib_min": 1}
    # Ansible detects systemd by the name of PID 1.
    host.sh("echo systemd >/run/test/comm; mount --bind /run/test/comm /proc/1/comm")
    return host.run_playbook([{"hosts": "a", "roles": ["preflight"]}], **facts, **limits, **variables)


@pytest.mark.parametrize(
    ("synchronized", "reserved", "warnings"),
    [("yes", "80,35000-35001,35002", []), ("no", "80,35002", ["not synchronized by NTP", "ports=80,35002,35001 in"])],
)
def test_preflight_warnings_do_not_fail_play(
    host: OverlayHost, synchronized: str, reserved: str, warnings: list[str]
) -> None:
    host.write_file("/usr/local/bin/timedatectl", f"#!/bin/sh\necho {synchronized}\n")
    host.sh(f"cd /proc/sys/net/ipv4; echo 32768 60999 >ip_local_port_range; echo {reserved} >ip_local_reserved_ports")
    status, output = run_preflight(host)
    assert (status, output.count("WARNING: ")) == (0, len(warnings)), output
    assert all(warning in output for warning in warnings), output


def test_preflight_checks_free_space_on_data_disk(host: OverlayHost) -> None:
    host.sh(f"mkdir -p {DATA_DIR}; mount -t tmpfs -o size=8m none {DATA_DIR}")
    status, output = run_preflight(host)
    assert (status != 0, f"8 MiB free in {DATA_DIR}, at least 64" in output) == (True, True), output
