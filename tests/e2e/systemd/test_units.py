"""Tests the packaged node under systemd on a host from tests/e2e/hosts. The tests share state and run in file order."""

import json
import re
from pathlib import Path

import pytest

from rocinante.errors import EXIT_DATA, EXIT_STORAGE
from tests.e2e.ansible.commands import BIN, run_ansible
from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.load import format_report
from tests.e2e.hosts.names import LabError
from tests.e2e.systemd.systemd_host import CONFIG_TEMPLATE, UNIT, SystemdHost
from tests.e2e.systemd.three_nodes import NODE_NAMES, background_load, configure_nodes, find_leader, max_commit_index

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(600)]
DATA_DIR = "/var/lib/rocinante/node1"
WRITES_MIN = 200
ATTEMPTS_MAX = 5


def test_start_waits_for_readiness_and_reports_status(host: SystemdHost) -> None:
    host.sh(f"systemctl enable {UNIT}; systemctl start {UNIT}")
    assert re.match(r"\w+, term ", host.unit_property("StatusText"))
    host.wait_for_leadership()
    assert ", leader node1, commit " in host.unit_property("StatusText")


def test_node_process_has_no_privileges(host: SystemdHost) -> None:
    status = host.sh(f"cat /proc/{host.unit_property('MainPID')}/status")
    assert "CapEff:\t0000000000000000" in status
    assert "NoNewPrivs:\t1" in status
    assert "Seccomp:\t2" in status
    assert host.sh(f"stat -c '%U %a' {DATA_DIR}") == "rocinante 700"


def test_journal_entries_have_structured_fields(host: SystemdHost) -> None:
    line = host.read_journal("NODE=node1", "ROLE=leader")[-1]
    assert (line["CLUSTER"], line["DATACENTER"], line["LEADER"]) == ("test", "dc1", "node1")
    assert int(line["TERM"]) > 0
    assert line["_SYSTEMD_UNIT"] == f"{UNIT}.service"


def test_reload_applies_changes_and_rejects_invalid_config(host: SystemdHost) -> None:
    pid = host.unit_property("MainPID")
    host.configure("timers: {electionMs: 2000, tickMs: 10}")
    host.sh(f"systemctl reload {UNIT}")

    messages = [line["MESSAGE"] for line in host.read_journal("NODE=node1")]
    assert any("configuration reloaded: timers.electionMs (1000 -> 2000)" in line for line in messages), (
        "reload must be synchronous"
    )
    assert any("these changes require a restart: timers.tickMs (20 -> 10)" in line for line in messages)
    host.machine.run("tee", "/etc/rocinante/rocinante.yaml", stdin="artifact: [")
    with pytest.raises(LabError):
        host.sh(f"systemctl reload {UNIT}")
    assert (host.unit_property("ActiveState"), host.unit_property("MainPID")) == ("active", pid)
    host.configure()


def test_killed_node_is_restarted(host: SystemdHost) -> None:
    pid = host.unit_property("MainPID")
    host.sh(f"kill -KILL {pid}")
    host.wait_for_restart(pid)
    assert int(host.unit_property("NRestarts")) >= 1


def test_watchdog_restarts_stalled_node(host: SystemdHost) -> None:
    pid = host.unit_property("MainPID")
    host.sh(f"kill -STOP {pid}")
    host.wait_for_restart(pid)
    assert any("watchdog" in line["MESSAGE"] for line in host.read_journal(f"-u {UNIT}", "_PID=1"))


def test_node_recovers_from_sighup_during_startup(host: SystemdHost) -> None:
    """SIGHUP kills a process that has not installed its handler yet. systemd must then restart it."""
    host.sh(
        f"systemctl stop {UNIT}; systemctl start --no-block {UNIT}; for each in $(seq 20); do "
        f"pid=$(systemctl show -P MainPID {UNIT}); [ $pid = 0 ] || kill -HUP $pid || true; done"
    )
    host.wait(lambda: host.unit_property("ActiveState") == "active", "the node is active")
    assert "node1" in host.sh("rocinante -c 127.0.0.1:25001 status")


def test_renamed_node_keeps_data(host: SystemdHost) -> None:
    host.sh(f"rocinante -c 127.0.0.1:25001 kv put greeting hello; systemctl stop {UNIT}")
    renamed = CONFIG_TEMPLATE.format(options="").replace("{address", "{name: alpha, address")
    host.machine.run("tee", "/etc/rocinante/rocinante.yaml", stdin=renamed)
    host.sh("systemctl start rocinante@alpha")
    assert host.sh("rocinante -c 127.0.0.1:25001 kv get --raw greeting") == "hello"
    assert host.sh("ls /var/lib/rocinante") == "alpha"
    host.sh("systemctl stop rocinante@alpha")
    host.configure()
    host.sh(f"systemctl start {UNIT}")
    assert host.sh("rocinante -c 127.0.0.1:25001 kv get --raw greeting; ls /var/lib/rocinante") == "hellonode1"


def test_unit_starts_from_restored_snapshot(host: SystemdHost) -> None:
    restore = "rocinante snapshot restore /var/tmp/b.snap --config /etc/rocinante/rocinante.yaml --name node1"
    host.sh(f"rocinante -c 127.0.0.1:25001 snapshot save /var/tmp/b.snap; systemctl stop {UNIT}")
    host.sh(f"{restore} --lineage second --force; systemctl start {UNIT}")
    host.wait_for_leadership()
    assert "second" in host.sh("rocinante -c 127.0.0.1:25001 -o json status")
    host.sh(f"systemctl stop {UNIT}; rm -r /var/lib/rocinante/*; {restore} --lineage third; systemctl start {UNIT}")
    host.wait_for_leadership()
    assert "third" in host.sh("rocinante -c 127.0.0.1:25001 -o json status")
    assert host.sh("rocinante -c 127.0.0.1:25001 kv get --raw greeting; ls /var/lib/rocinante") == "hellonode1"


def test_stop_exits_cleanly(host: SystemdHost) -> None:
    host.sh(f"systemctl stop {UNIT}")
    assert (host.unit_property("Result"), host.unit_property("ExecMainStatus")) == ("success", "0")


def test_newer_data_format_prevents_restart(host: SystemdHost) -> None:
    identity = f"{DATA_DIR}/identity.json"
    host.sh(f'cp -p {identity} /tmp/identity; sed -i \'s/"format": [0-9]*/"format": 99/\' {identity}')
    assert_not_restarted(host, EXIT_DATA)
    host.sh(f"cp -p /tmp/identity {identity}; systemctl reset-failed {UNIT}; systemctl start {UNIT}")


def test_disk_failure_prevents_restart(host: SystemdHost) -> None:
    """The first WAL file grows until the file size limit makes a write fail, which simulates a disk error."""
    host.sh(f"systemctl stop {UNIT}; systemctl reset-failed {UNIT} || true")
    host.sh(f"mkdir -p /run/systemd/system/{UNIT}.service.d")
    host.machine.run("tee", f"/run/systemd/system/{UNIT}.service.d/disk.conf", stdin="[Service]\nLimitFSIZE=4M\n")
    host.sh(f"systemctl daemon-reload; systemctl start {UNIT}")
    host.sh(
        "head -c 400000 /dev/urandom >/tmp/value; for i in $(seq 20); do "
        "rocinante --timeout 3 -c 127.0.0.1:25001 kv put key$i --file /tmp/value || break; done"
    )
    host.wait(lambda: host.unit_property("ActiveState") == "failed", "the unit fails")
    assert (host.unit_property("ExecMainStatus"), host.unit_property("NRestarts")) == (str(EXIT_STORAGE), "0")
    host.sh(f"rm -r /run/systemd/system/{UNIT}.service.d; systemctl daemon-reload; systemctl reset-failed {UNIT}")


def assert_not_restarted(host: SystemdHost, status: int) -> None:
    with pytest.raises(LabError):
        host.sh(f"systemctl start {UNIT}")
    assert host.unit_property("ActiveState") == "failed", "the unit must not be restarted in a loop"
    assert (host.unit_property("ExecMainStatus"), host.unit_property("NRestarts")) == (str(status), "0")


def test_sniffer_runs_with_only_cap_net_raw(host: SystemdHost) -> None:
    unit = "rocinante-sniffer@br-lan"  # the hyphen must not be unescaped to a slash
    host.sh("ip link add br-lan type bridge && ip link set br-lan up")
    host.sh(f"systemctl start {unit}")
    pid = host.unit_property("MainPID", unit)
    assert "CapEff:\t0000000000002000" in host.sh(f"cat /proc/{pid}/status")
    host.wait(lambda: "flows, " in host.unit_property("StatusText", unit), "the sniffer reports its status")
    host.sh(f"systemctl stop {unit}; ip link delete br-lan")


def test_conntrack_agent_runs_with_only_network_capabilities(host: SystemdHost) -> None:
    unit = "rocinante-conntrack"
    host.sh(f"systemctl start {unit}")
    pid = host.unit_property("MainPID", unit)
    assert "CapEff:\t0000000000003000" in host.sh(f"cat /proc/{pid}/status")
    assert '"flows": ' in host.sh("rocinante agent conntrack status -o json")
    host.sh(f"systemctl stop {unit}")


def test_haproxy_agent_runs_without_capabilities(host: SystemdHost) -> None:
    unit = "rocinante-haproxy"
    host.sh(f"systemctl start {unit}")
    pid = host.unit_property("MainPID", unit)
    assert "CapEff:\t0000000000000000" in host.sh(f"cat /proc/{pid}/status")
    assert '"load_balancers": 0' in host.sh("rocinante agent haproxy status -o json")
    host.sh(f"systemctl stop {unit}")


def test_ratelimit_agent_runs_without_capabilities(host: SystemdHost) -> None:
    unit = "rocinante-ratelimit"
    request_command = (
        "python3 -c 'import socket; s = socket.socket(socket.AF_UNIX); "
        's.connect("/run/rocinante-proxy/ratelimit/http"); '
        's.send(b"GET /limit/shop?user=ann HTTP/1.0\\r\\n\\r\\n"); print(s.recv(99).split()[1].decode())\''
    )
    limits = "domain: shop\ndescriptors: [{key: user, rate_limit: {unit: year, requests_per_unit: %d}}]\n"
    host.machine.run("tee", "/etc/rocinante/limits.yaml", stdin=limits % 1)
    host.sh(f"systemctl start {unit}")
    pid = host.unit_property("MainPID", unit)
    assert "CapEff:\t0000000000000000" in host.sh(f"cat /proc/{pid}/status")
    assert host.sh(f"{request_command}; {request_command}").split() == ["200", "429"]
    host.machine.run("tee", "/etc/rocinante/limits.yaml", stdin=limits % 2)
    host.sh(f"systemctl reload {unit}")
    host.wait(lambda: host.sh(request_command) == "200", "the new limit applies")
    assert host.unit_property("MainPID", unit) == pid
    assert '"limits": 1' in host.sh("rocinante agent ratelimit status -o json")
    host.sh(f"systemctl stop {unit}")


def test_only_ratelimit_main_thread_has_realtime_priority(host: SystemdHost) -> None:
    """A container may be unable to raise the unit's real-time priority limit. In that case, a capability replaces it,
    so that the unit's other restrictions are still tested."""
    if host.sh("chrt --rr 1 true 2>/dev/null || echo refused"):
        pytest.skip("real-time priority is not available on this host")
    unit = "rocinante-ratelimit"
    drop_in = f"/run/systemd/system/{unit}.service.d"
    host.sh(f"systemctl start {unit}")
    if host.sh(f"awk '/realtime priority/ {{ print $4 }}' /proc/{host.unit_property('MainPID', unit)}/limits") == "0":
        capability_settings = "CapabilityBoundingSet=CAP_SYS_NICE\nAmbientCapabilities=CAP_SYS_NICE\nPrivateUsers=no\n"
        host.sh(f"mkdir -p {drop_in}")
        host.machine.run("tee", f"{drop_in}/nice.conf", stdin=f"[Service]\n{capability_settings}")
        host.sh(f"systemctl daemon-reload; systemctl restart {unit}")
    pid = host.unit_property("MainPID", unit)
    policies = [line for line in host.sh(f"chrt --all-tasks --pid {pid}").splitlines() if "policy" in line]
    assert len(policies) > 1
    assert [line for line in policies if "SCHED_RR" in line] == [policies[0]]
    assert policies[0].startswith(f"pid {pid}'s ")
    host.sh(f"systemctl stop {unit}; rm -rf {drop_in}; systemctl daemon-reload")


def test_sniffer_survives_sighup_and_reload(host: SystemdHost) -> None:
    """A SIGHUP that arrives before the handler is installed kills the sniffer. systemd must then restart it."""
    unit = "rocinante-sniffer@lo"
    host.sh(
        f"systemctl start --no-block {unit}; until [ $(systemctl show -P MainPID {unit}) != 0 ]; do sleep 0.02; done; "
        f"systemctl kill --signal=HUP {unit}"
    )
    host.wait(lambda: host.unit_property("ActiveState", unit) == "active", "the sniffer is ready")
    pid = host.unit_property("MainPID", unit)
    host.sh(f"systemctl reload {unit}")
    host.wait(
        lambda: any(
            "configuration reloaded" in line["MESSAGE"] for line in host.read_journal(f"_SYSTEMD_UNIT={unit}.service")
        ),
        "the reload finishes",
    )
    assert (host.unit_property("ActiveState", unit), host.unit_property("MainPID", unit)) == ("active", pid)
    host.sh(f"systemctl stop {unit}")
    assert host.unit_property("ActiveState", unit) == "inactive"


def test_stopping_leader_transfers_leadership_before_exit(
    host: SystemdHost, lab: Lab, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """With eight concurrent writers, no write may be lost. The longest gap and any timeouts are printed but not
    asserted, because the host may be busy."""
    host.sh(f"systemctl stop {UNIT} || true")
    configure_nodes(host, "auth: {tokenFile: /etc/rocinante/anonymous}")
    host.sh("echo anonymous | install -g rocinante -m 0640 /dev/stdin /etc/rocinante/anonymous")
    host.sh(f"systemctl start {' '.join(f'rocinante@{name}' for name in NODE_NAMES)}")
    host.wait(lambda: find_leader(host) != "", "a leader is elected")
    with background_load(lab, tmp_path) as report:
        before = max_commit_index(host)
        host.wait(lambda: max_commit_index(host) > before + WRITES_MIN, "writes are committed")
        leader = stop_leader(host)
        host.wait(lambda: find_leader(host) not in ("", leader), "a new leader is elected")
        after = max_commit_index(host)
        host.wait(lambda: max_commit_index(host) > after + WRITES_MIN, "writes are committed under the new leader")
    messages = [line["MESSAGE"] for line in host.read_journal(f"NODE={leader}")]
    assert any("transferred leadership to" in line for line in messages), messages
    assert any(line.endswith("stopped") for line in messages), "the node must shut down cleanly"
    assert host.unit_property("Result", f"rocinante@{leader}") == "success"
    load_report = json.loads(report.read_text())
    with capsys.disabled():
        print(f"\nsystemctl stop of the leader: {format_report(load_report | {'nodes': []})}")
    assert (load_report["lost"], load_report["twice"]) == (0, 0), load_report["examples"]
    host.sh("systemctl stop 'rocinante@*'")


def stop_leader(host: SystemdHost) -> str:
    """Stops the leader and returns its name. Retries if leadership has moved first, which can happen on a busy host."""
    for _ in range(ATTEMPTS_MAX):
        host.wait(lambda: find_leader(host) != "", "a leader is elected")
        leader = find_leader(host)
        if not leader:
            continue
        host.sh(f"systemctl stop rocinante@{leader}")
        roles = [line["ROLE"] for line in host.read_journal(f"NODE={leader}") if line["MESSAGE"].endswith("stopping")]
        if roles[-1] == "leader":
            return leader
        host.sh(f"systemctl start rocinante@{leader}")
    raise AssertionError(f"the leader changed before it was stopped in all {ATTEMPTS_MAX} attempts")


MOUNT_UNIT = "var-lib-rocinante-node1.mount"
LATE_DISK_UNITS = {
    MOUNT_UNIT: f"[Unit]\nRequires=late-disk.service\nAfter=late-disk.service\n"
    f"[Mount]\nWhat=/srv/disk\nWhere={DATA_DIR}\nOptions=bind,nofail\n",
    "late-disk.service": "[Unit]\nDefaultDependencies=no\n[Service]\nType=oneshot\nRemainAfterExit=yes\n"
    "ExecStart=/bin/sh -c 'until [ -e /run/attached ]; do sleep 0.1; done'\n",
}


def test_unmounted_data_directory_stays_owned_by_root(host: SystemdHost) -> None:
    """A node that could write there would start empty while its disk is missing."""
    host.sh(f"systemctl stop 'rocinante@*'; rm -rf /var/lib/rocinante/*; mkdir {DATA_DIR}")
    host.configure()
    with pytest.raises(LabError):
        host.sh(f"systemctl start {UNIT}")
    assert host.sh(f"systemctl stop {UNIT}; stat -c %U {DATA_DIR}; ls -A {DATA_DIR}") == "root"


def test_unit_waits_for_disk_and_takes_ownership(host: SystemdHost) -> None:
    host.sh(f"chown rocinante {DATA_DIR}; mkdir -p /srv/disk; mkdir -m 0700 /srv/disk/lost+found")
    for name, text in LATE_DISK_UNITS.items():
        host.machine.run("tee", f"/etc/systemd/system/{name}", stdin=text)
    host.sh(f"systemctl daemon-reload; systemctl enable --now --no-block {UNIT}")
    host.wait(lambda: host.unit_property("ActiveState", "late-disk") == "activating", "the disk is requested")
    assert host.sh(f"systemctl list-jobs --no-legend {UNIT}.service").split()[-1] == "waiting"
    host.sh("touch /run/attached")
    host.wait(lambda: host.unit_property("ActiveState") == "active", "the node is active")
    host.sh("rocinante kv put greeting hello; test -s /srv/disk/identity.json")
    assert host.sh("stat -c %U /srv/disk /srv/disk/lost+found").split() == ["rocinante", "root"]


def get_host_variables(host: SystemdHost) -> dict[str, str]:
    return {
        "ansible_host": host.machine.address,
        "ansible_user": "admin",
        "ansible_ssh_args": "-o ControlMaster=no",
        "ansible_python_interpreter": "/usr/bin/python3",
        "rocinante_datacenter": "dc1",
    }


def test_affinity_role_deploys_unprivileged_agent(host: SystemdHost, lab: Lab, tmp_path: Path) -> None:
    unit = "rocinante-affinity"
    services = tmp_path / "services.yaml"
    variables = get_host_variables(host)
    variables |= {"affinity_services": str(services), "affinity_listen": f"/run/{unit}/http"}
    (tmp_path / "hosts.json").write_text(json.dumps({"rocinante_sticky_sessions": {"hosts": {"dc1a": variables}}}))
    command = (str(BIN / "ansible-playbook"), "-i", str(tmp_path / "hosts.json"), "playbooks/sticky_sessions.yml")

    def deploy(service: str) -> str:
        services.write_text(f"services: {{{service}: {{backends: ['127.0.0.1:25001']}}}}")
        result = run_ansible(tmp_path, *command, lab=lab)
        return result.stdout + result.stderr

    host.sh(f"systemctl start {UNIT}")
    assert "failed=0" in (output := deploy("web")), output
    pid = host.unit_property("MainPID", unit)
    assert "CapEff:\t0000000000000000" in host.sh(f"cat /proc/{pid}/status")
    assert host.sh("rocinante agent affinity ready --wait 30") == "ready"
    script = (
        f'import socket; s = socket.socket(socket.AF_UNIX); s.connect("/run/{unit}/http"); '
        's.send(b"POST /assign/web HTTP/1.0\\r\\nX-Affinity-Key: ann\\r\\n\\r\\n"); print(s.makefile().read())'
    )
    assert host.sh(f"setpriv --reuid=nobody python3 -c '{script}'").endswith("127.0.0.1:25001")
    assert "127.0.0.1:25001" in host.sh("rocinante -c 127.0.0.1:25001 flow get session web ann")
    backend = "rocinante -c 127.0.0.1:25001 backend"
    host.sh(f"{backend} drain 127.0.0.1:25001 --force")
    host.wait(  # the backend is the node, to which the agent itself is connected
        lambda: re.search(r'"connections": ?[1-9]', host.sh(f"{backend} list -o json")) is not None,
        "the agent has counted the connections",
    )
    host.sh(f"{backend} enable 127.0.0.1:25001")
    assert "changed=0" in deploy("web")
    assert "starting with a letter" in deploy("1st")
    assert "changed=1" in deploy("shop")
    host.wait(lambda: "shop" in host.sh("rocinante agent affinity status"), "the new service is loaded")
    assert host.unit_property("MainPID", unit) == pid

    def list_socket_inodes() -> str:
        return host.sh(f"ss -Hlx src /run/{unit}/http | awk '{{print $6}}'")

    assert (inodes := list_socket_inodes())
    for restart in ("restart", "kill --signal=KILL"):
        host.sh(f"systemctl {restart} {unit}")
        assert host.sh(f"python3 -c '{script.replace('/web', '/shop')}'").endswith("127.0.0.1:25001")
        assert list_socket_inodes() == inodes

    # The watchdog replaces a frozen agent, which starts although its file has a typo.
    frozen = host.unit_property("MainPID", unit)
    host.sh(f"echo 'services: [' >/etc/rocinante/services.yaml && kill -STOP {frozen}")
    host.wait(lambda: host.unit_property("MainPID", unit) not in (frozen, "0"), "the agent has restarted")
    assert host.sh(f"python3 -c '{script.replace('/web', '/shop')}'").endswith("127.0.0.1:25001")
    assert "services.yaml" in host.sh("rocinante agent affinity status 2>&1 || true")
    host.sh(
        "echo 'services: {shop: {cookie: route, issued: true, backends: [127.0.0.1:25001]}}' "
        f">/etc/rocinante/services.yaml && systemctl reload {unit}"
    )
    read_route = "setpriv --reuid=nobody cat /var/cache/rocinante-routes/shop/new-0 || true"
    host.wait(lambda: "127.0.0.1:25001" in host.sh(read_route), "the proxy's user can read the routes")
    host.sh(f"echo AFFINITY_OPTIONS= >/etc/default/{unit} && systemctl restart {unit}")
    assert (list_socket_inodes(), host.unit_property("NFileDescriptorStore", unit)) == ("", "1")
    host.sh(f"systemctl stop {unit}")
    assert host.sh("ss -Hlx src /run/rocinante-proxy/affinity/http") == ""


def test_uninstall_rejects_single_member_but_accepts_whole_datacenter(
    host: SystemdHost, lab: Lab, tmp_path: Path
) -> None:
    variables = get_host_variables(host)
    (tmp_path / "hosts.json").write_text(json.dumps({"rocinante": {"hosts": {"dc1a": variables}}}))
    command = (str(BIN / "ansible-playbook"), "-i", str(tmp_path / "hosts.json"), "playbooks/uninstall.yml", "-e")
    host.sh("systemctl enable --now rocinante-haproxy")
    result = run_ansible(tmp_path, *command, "uninstall_confirm=dc1a", lab=lab)
    assert "dc1a is still a member of dc1" in " ".join(result.stdout.split()), result.stdout + result.stderr
    assert host.unit_property("ActiveState") == "active"
    result = run_ansible(tmp_path, *command, "uninstall_confirm=dc1", lab=lab)
    assert result.returncode == 0, result.stdout + result.stderr
    leftovers = host.sh(
        "find /etc /opt /run /usr -xdev -name '*rocinante*' ! -name '*.mount'; pgrep -ax rocinante || true"
    )
    assert (leftovers, host.sh("systemctl list-units --all --no-legend 'rocinante*'")) == ("", "")
    host.sh(f"test -s {DATA_DIR}/identity.json; ! dpkg --status rocinante")
