"""Tests backups on a real host with TLS and a token: the timer that the collection configures, and backup.yml over
ssh."""

import json
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.formats.snapshot_file import read_header
from tests.e2e.ansible.commands import BIN, run_ansible
from tests.e2e.hosts.lab import Lab
from tests.e2e.hosts.names import LabError
from tests.e2e.systemd.systemd_host import UNIT, SystemdHost

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(900)]

TOKEN: Final = "backup-0123456789abcdef"
SETUP_TLS_SCRIPT: Final = f"""
cd /root && rocinante certificate authority && rocinante certificate nodes /etc/rocinante/rocinante.yaml
install -d -g rocinante -m 0750 /etc/rocinante/tls
install -g rocinante -m 0640 certificates/authority.crt certificates/node1.* /etc/rocinante/tls/
install -m 0644 certificates/authority.crt /etc/rocinante/
echo {TOKEN} | install -g rocinante -m 0640 /dev/stdin /etc/rocinante/tokens
"""
SECURITY_OPTIONS: Final = """auth: {tokenFile: /etc/rocinante/tokens}
    tls:
      authority: /etc/rocinante/tls/authority.crt
      certificate: /etc/rocinante/tls/node1.crt
      key: /etc/rocinante/tls/node1.key"""
SCRAPE_SCRIPT: Final = f"""
import ssl, urllib.request as http
request = http.Request("https://127.0.0.1:8001/metrics", headers={{"Authorization": "Bearer {TOKEN}"}})
print(http.urlopen(request, context=ssl.create_default_context(cafile="/etc/rocinante/authority.crt")).read().decode())
"""
SCHEDULE_PLAYBOOK: Final = """\
- hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - ansible.builtin.import_role: {name: backup, tasks_from: check_schedule}
    - ansible.builtin.import_role: {name: backup, tasks_from: schedule}
"""


@pytest.fixture(scope="module", autouse=True)
def _node(host: SystemdHost) -> None:
    host.sh(SETUP_TLS_SCRIPT)
    host.configure(SECURITY_OPTIONS)
    host.sh(f"systemctl start {UNIT}; rocinante --timeout 60 kv put key value")


def run_playbook(lab: Lab, directory: Path, playbook: Path | str, **variables: object) -> str:
    """Runs a playbook as a non-root login user and returns its output."""
    host_vars = {
        "ansible_host": lab.machine("dc1a").address,
        "ansible_user": "admin",
        "ansible_become": True,
        "ansible_control_path_dir": str(lab.directory / "control"),
        "ansible_python_interpreter": "/usr/bin/python3",
        "rocinante_cluster": "test",
        "rocinante_datacenter": "dc1",
        "rocinante_address": "127.0.0.1",
        "rocinante_port": 25001,
    }
    inventory = directory / "hosts.yml"
    inventory.write_text(yaml.safe_dump({"rocinante": {"hosts": {"node1": host_vars}}}))
    command = (str(BIN / "ansible-playbook"), "-vvv", "-i", str(inventory), "-e", json.dumps(variables), str(playbook))
    result = run_ansible(directory, *command, lab=lab)
    return result.stdout + result.stderr


def read_backup_metric(host: SystemdHost, name: str) -> float:
    lines = host.machine.run("python3", "-c", SCRAPE_SCRIPT).splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"rocinante_backup_{name} "))


def test_backup_timer_creates_and_prunes_backups_until_disabled(host: SystemdHost, lab: Lab, tmp_path: Path) -> None:
    playbook = tmp_path / "schedule.yml"
    playbook.write_text(SCHEDULE_PLAYBOOK)
    settings = {
        "rocinante_backup_schedule": "2099-01-01",
        "rocinante_backup_keep": 1,
        "rocinante_backup_max_age": "3h",
        "rocinante_backup_directory": "/srv/rocinante/backups",
    }
    assert (read_backup_metric(host, "scheduled"), read_backup_metric(host, "last_success_timestamp_seconds")) == (0, 0)
    output = run_playbook(lab, tmp_path, playbook, **settings | {"rocinante_backup_schedule": "dayly"})
    assert "failed=1" in output
    assert host.sh("find /etc/systemd/system -name 'rocinante-backup*'") == ""
    output = run_playbook(lab, tmp_path, playbook, **settings)
    assert "failed=0" in output, output[-4000:]
    assert "changed=0 " in run_playbook(lab, tmp_path, playbook, **settings)
    first = host.sh("ls /srv/rocinante/backups/*")
    assert host.sh(f"stat -c '%U %a' /srv/rocinante/backups {first}") == "rocinante 700\nrocinante 600"
    assert (read_backup_metric(host, "scheduled"), read_backup_metric(host, "max_age_seconds")) == (1, 3 * 3600)
    first_s = read_backup_metric(host, "last_success_timestamp_seconds")
    assert first_s > 0

    drop_in = "/etc/systemd/system/rocinante-backup.timer.d/soon.conf"
    host.machine.run("tee", drop_in, stdin="[Timer]\nOnActiveSec=1\nRandomizedDelaySec=0\nAccuracySec=1\n")
    host.sh("systemctl daemon-reload; systemctl restart rocinante-backup.timer")
    host.wait(lambda: read_backup_metric(host, "last_success_timestamp_seconds") > first_s, "the timer saves a backup")
    host.wait(lambda: host.unit_property("ActiveState", "rocinante-backup") == "inactive", "the backup finishes")
    (second,) = host.sh(f"rm {drop_in}; ls /srv/rocinante/backups/*").split()
    assert second != first
    assert " 1 keys" in host.sh(f"rocinante snapshot verify {second}")

    assert "failed=0" in run_playbook(lab, tmp_path, playbook, rocinante_backup_schedule="")
    assert host.sh("find /etc/systemd/system -name 'rocinante-backup*'") == ""
    assert (host.unit_property("ActiveState", "rocinante-backup.timer"), read_backup_metric(host, "scheduled")) == (
        "inactive",
        0,
    )
    assert host.sh("ls /srv/rocinante/backups/*") == second


def test_backup_service_fails_while_default_directory_full(host: SystemdHost) -> None:
    host.sh("mkdir -p /var/backups/rocinante; mount -t tmpfs -o size=100M tmpfs /var/backups/rocinante")
    with pytest.raises(LabError):
        host.sh("systemctl start rocinante-backup")
    assert any("must remain free" in line["MESSAGE"] for line in host.read_journal("-u rocinante-backup"))
    host.sh("umount /var/backups/rocinante; rmdir /var/backups/rocinante; systemctl start rocinante-backup")
    assert " 1 keys" in host.sh("rocinante snapshot verify /var/backups/rocinante/*.snap")


def test_playbook_streams_backup_through_login_user(host: SystemdHost, lab: Lab, tmp_path: Path) -> None:
    output = run_playbook(lab, tmp_path, "playbooks/backup.yml", rocinante_backups=str(tmp_path / "backups"))
    assert "failed=0" in output, output[-4000:]
    assert "slurp" not in output, "slurp must not be used, since it reads the entire file into memory"
    (file,) = (tmp_path / "backups").iterdir()
    assert (read_header(file).cluster, file.stat().st_mode & 0o777) == ("test", 0o600)
    assert host.sh("ls -A /var/lib/rocinante; find /var/tmp -name 'rocinante-fetch*'") == "node1"
