"""Follows the manual on real hosts: installs a secure cluster, and then adds an agent and a second datacenter."""

import re
import textwrap

import pytest
import yaml

from tests.e2e.hosts.lab import Lab
from tests.e2e.systemd.systemd_host import SystemdHost
from tests.support.tools import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.root, pytest.mark.timeout(900)]

CONFIG = "/etc/rocinante/rocinante.yaml"


def read_blocks(page, title):
    """Returns the blocks of commands in a section of the manual, with the lab's addresses."""
    section = (ROOT / "docs" / page).read_text().partition(f"## {title}\n")[2].partition("\n## ")[0]
    section = re.sub(r"(?s)```.*?```", "", section).replace("10.1.0.", "10.81.1.")
    return [textwrap.dedent(block) for block in re.findall(r"(?m)(?:^ {4,}\S.*\n)+", section)]


def write_config(host, cluster):
    host.machine.run("tee", CONFIG, stdin=yaml.safe_dump({"artifact": {"cluster": cluster}}))


def link(cluster, other):
    controllers = [{"address": node["address"], "port": node["port"]} for node in other["controllers"]]
    return cluster | {"datacenters": [{"name": other.get("datacenter", "dc1"), "controllers": controllers}]}


def test_manual_installs_a_secure_cluster_an_agent_and_a_second_datacenter(package):
    with Lab("guide", {"dc1": ["dc1a", "dc1b", "dc1c", "proxy"], "dc2": ["dc2a"]}) as lab:
        hosts = [SystemdHost(machine) for machine in lab.machines.values()]
        *nodes, proxy, remote = hosts
        first = nodes[0]
        for host in hosts:
            host.install(package)
        for source, target in ("key", "id_ed25519"), ("known_hosts", "known_hosts"):
            script = f"umask 077; mkdir -p ~root/.ssh; cat > ~root/.ssh/{target}"
            first.machine.run("sh", "-c", script, stdin=(lab.directory / source).read_text())

        example = (ROOT / "docs/examples/cluster/rocinante.yaml").read_text().replace("10.1.0.", "10.81.1.")
        first.machine.run("tee", CONFIG, stdin=example)
        _, distribute, start = read_blocks("install.md", "On three hosts")
        first.sh(distribute)
        for number, host in enumerate(nodes, 1):
            assert "warning" not in host.sh(f"exec 2>&1\n{start.replace('node1', f'node{number}')}")
        first.wait(lambda: first.sh("rocinante status --check >&2 && echo ok || :") == "ok", "a healthy cluster")
        first.sh("systemctl start rocinante-backup")

        proxy.sh(f"cat > {CONFIG} <<E\n{example}E")
        assert "this port speaks TLS" in proxy.sh("rocinante snapshot save /var/tmp/copy 2>&1 || true")

        (issue,) = read_blocks("access.md", "Give a caller a token")
        (token,) = re.findall(r"token for proxy .*: (\S+)", first.sh(f"exec 2>&1\n{issue}"))
        for number, host in enumerate(nodes, 1):
            if host is not first:
                first.sh(f"scp /etc/rocinante/access.yaml {host.machine.address}:/etc/rocinante/")
            host.sh(f"systemctl reload rocinante@node{number}")
        proxy.sh(f"umask 077; echo ROCINANTE_TOKEN={token} > /etc/rocinante/agents.env")
        proxy.sh("echo 'services: {web: {backends: [10.81.1.99:80]}}' > /etc/rocinante/services.yaml")
        proxy.sh("systemctl enable --now rocinante-affinity")
        first.wait(lambda: "affinity" in first.sh("rocinante agent list"), "the agent reports")
        assert "10.81.1.99" in proxy.sh("rocinante backend list")

        dc1 = yaml.safe_load(example)["artifact"]["cluster"]
        dc2 = dc1 | {"datacenter": "dc2", "controllers": [dc1["controllers"][0] | {"address": remote.machine.address}]}
        first.sh(f"cd /etc/rocinante; scp rocinante.secret access.yaml {remote.machine.address}:/etc/rocinante/")
        write_config(remote, link(dc2, dc1))
        remote.sh(start)
        for number, host in enumerate(nodes, 1):
            write_config(host, link(dc1, dc2))
            host.sh(f"systemctl reload rocinante@node{number}")
        for host in first, remote:
            host.wait(lambda host=host: '"live"' in host.sh("rocinante link list -o json"), "a link")
        first.sh("rocinante flow put 'tcp 192.0.2.1:1234 > 198.51.100.7:443' --backend 10.0.0.5:8443")
        remote.wait(lambda: "10.0.0.5" in remote.sh("rocinante flow list"), "the flow is replicated")
