"""Tests the services of gateways and directors, and the agents' token, with the real `rocinante` and keepalived as the
validators (`make collection-test`, as root)."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from tests.e2e.ansible.overlay_host import OverlayHost, build_package, overlay_host
from tests.support.polling import wait_until
from tests.support.tools import ROOT, requires

pytestmark = [
    pytest.mark.extended,
    pytest.mark.root,
    pytest.mark.timeout(600),
    requires("/usr/lib/python3/dist-packages/apt", "keepalived", "nft", "curl"),
]

ADDRESSES: Final = [{"address": "192.0.2.1/24", "interface": "wan0"}]
GATEWAY_FILE: Final = "/etc/rocinante/gateway-services.yaml"
TOKEN: Final = "proxy-0123456789abcdef"


def describe_service(**settings: object) -> dict[str, Any]:
    return {
        "mqtt": {"protocol": "tcp", "listen": "192.0.2.1:1883", "backends": [{"group": "brokers", "port": 1884}]}
        | settings
    }


@pytest.fixture
def host(tmp_path: Path) -> Iterator[OverlayHost]:
    """Returns a host whose agents never start, and whose modprobe and ipvsadm do nothing."""
    with overlay_host(tmp_path) as host:
        host.sh(f"dpkg --install {build_package(host.directory, '0.15.0')}")
        for name in ("ipvsadm", "kmod"):  # the host is offline, so apt must find them installed
            status = f"Package: {name}\\nStatus: install ok installed\\nVersion: 1\\nArchitecture: all\\n\\n"
            host.sh(f"dpkg --status {name} >/dev/null 2>&1 || printf '{status}' >>/var/lib/dpkg/status")
        for name in ("modprobe", "ipvsadm"):
            host.write_file(f"/usr/local/bin/{name}", "#!/bin/sh\n")
        real = f'PYTHONPATH={ROOT} exec {sys.executable} -m rocinante.cli.main "$@"'
        host.write_file("/usr/local/bin/rocinante", f'#!/bin/sh\n[ "$*" != node ] || exit 0\n{real}\n')
        host.sh("ip link add wan0 up type bridge; ip address add 192.0.2.11/24 dev wan0")
        host.sh("ip address add 192.0.2.1/24 dev wan0")  # as keepalived would
        host.sh("mount -t sysfs -o ro sysfs /sys")  # for Ansible's network facts
        host.write_file("/etc/rocinante/rocinante.yaml", "")
        local = {"lb1": {"ansible_connection": "local", "ansible_become": False}}
        brokers = {f"broker{number}": {"ansible_host": f"10.1.0.2{number}"} for number in (1, 2)}
        inventory = {"rocinante": {"hosts": {}}, "brokers": {"hosts": brokers}, "balancers": {"hosts": local}}
        host.write_file("/run/test/inventory.json", json.dumps(inventory))
        yield host


def assign_group(host: OverlayHost, group: str) -> None:
    host.sh(f"sed s/balancers/{group}/ /run/test/inventory.json >/run/test/hosts.yml")


def test_gateway_services_are_installed_validated_and_removed(host: OverlayHost) -> None:
    def deploy(services: object, *options: str) -> tuple[int, str]:
        variables = {
            "gateway_interface": "wan0",
            "gateway_addresses": ADDRESSES,
            "rocinante_gateway_services": services,
        }
        return host.run_playbook("gateways.yml", "--limit=lb1", *options, **variables)

    assign_group(host, "rocinante_gateways")
    status, output = deploy(describe_service())
    assert status == 0, output
    options = f"CONNTRACK_OPTIONS=--install always --virtual-address 192.0.2.1 --services {GATEWAY_FILE}"
    assert host.sh("tail -n 1 /etc/default/rocinante-conntrack") == options
    installed = host.sh(f"cat {GATEWAY_FILE}")
    assert "- 10.1.0.21:1884 - 10.1.0.22:1884" in " ".join(installed.split())

    for mode in ("--check", "--diff"):
        status, output = deploy(describe_service(proxyProtocol=True), mode)
        assert status == 2
        assert "proxyProtocol requires a proxy" in output
    assert host.sh(f"cat {GATEWAY_FILE}") == installed

    host.sh("nft 'add table inet rocinante_services; add table inet rocinante'")
    status, output = deploy("")
    assert (status, host.existing_paths(GATEWAY_FILE)) == (0, []), output
    assert host.sh("nft list tables") == "table inet rocinante"
    assert host.sh("tail -n 1 /etc/default/rocinante-conntrack").endswith("on-takeover --virtual-address 192.0.2.1")


def test_director_gets_generated_virtual_servers(host: OverlayHost) -> None:
    assign_group(host, "rocinante_directors")
    variables = {
        "director_interface": "wan0",
        "director_addresses": ADDRESSES,
        "rocinante_director_services": describe_service(),
    }
    status, output = host.run_playbook("directors.yml", rocinante_director_method="dr", **variables)
    assert "dr cannot change the port" in output
    assert (status, host.existing_paths("/etc/rocinante/director-services.yaml")) == (2, [])
    variables["rocinante_director_unicast_peers"] = ["192.0.2.11", "192.0.2.12"]
    for options in (["--check"], []):
        status, output = host.run_playbook("directors.yml", *options, **variables)
        assert status == 0, output
    status, output = host.run_playbook("directors.yml", **variables)
    assert "changed=0" in output
    assert host.sh("tail -n 1 /etc/default/rocinante-ipvs") == "IPVS_SERVICES=/etc/rocinante/director-services.yaml"
    generated = host.sh("rocinante agent ipvs config --services /etc/rocinante/director-services.yaml")
    assert "real_server 10.1.0.22 1884" in generated
    config = host.sh("cat /etc/keepalived/keepalived.conf")
    assert generated in config
    assert "unicast_src_ip 192.0.2.11 unicast_peer { 192.0.2.12 }" in " ".join(config.split())


def test_own_keepalived_is_refused_kept_or_replaced_as_the_inventory_says(host: OverlayHost) -> None:
    path = "/etc/keepalived/keepalived.conf"
    assign_group(host, "rocinante_gateways")
    host.write_file(path, "vrrp_instance database {}")
    for variables, expected, kept in (
        ({}, 2, path),
        ({"rocinante_gateway_manage_keepalived": False}, 0, path),
        ({"rocinante_agent_replace_files": [path]}, 0, f"{path}.before-rocinante"),
    ):
        status, output = host.run_playbook(
            "gateways.yml", gateway_interface="wan0", gateway_addresses=ADDRESSES, **variables
        )
        assert status == expected, output
        assert host.sh(f"cat {kept}") == "vrrp_instance database {}"
    assert "vrrp_instance gateway" in host.sh(f"cat {path}")


def test_token_is_not_compared_for_a_host_of_another_cluster(host: OverlayHost) -> None:
    nodes = {
        "hosts": {"a": {"rocinante_cluster": "shop", "rocinante_datacenter": "dc1", "rocinante_tokens": ["x" * 16]}}
    }
    agents = {"hosts": {"lb1": {"ansible_connection": "local", "ansible_become": False}}}
    host.write_file("/run/test/hosts.yml", json.dumps({"rocinante": nodes, "rocinante_rate_limits": agents}))
    for cluster, expected in (("shop", 2), ("other", 0)):
        host.write_file("/etc/rocinante/rocinante.yaml", f"artifact: {{cluster: {{name: {cluster}}}}}")
        status, output = host.run_playbook(
            "inventory.yml", facts_agent_roles=["ratelimit"], rocinante_agent_token=TOKEN
        )
        assert (status, "matches no caller" in output) == (expected, bool(expected)), output


def test_root_lists_backends_with_the_token_of_the_agents(host: OverlayHost) -> None:
    """The node has TLS, and keeps its files elsewhere. The host has the files that an agent's host gets."""
    assign_group(host, "rocinante_sticky_sessions")
    cluster: dict[str, Any] = {
        "name": "shop",
        "controllers": [{"name": "a", "address": "127.0.0.1", "port": 7400, "rest": 7401}],
    }
    host.write_file("/etc/rocinante/rocinante.yaml", json.dumps({"artifact": {"cluster": cluster}}))
    host.sh(
        "cd /run/test; rocinante certificate authority; rocinante certificate nodes /etc/rocinante/rocinante.yaml; "
        "mv certificates/* .; cp authority.crt /etc/rocinante"
    )
    callers = [{"name": "proxies", "secret": TOKEN, "may": "sessions: write web"}]
    content = "{{ {'callers': rocinante_access | rocinante.cluster.hash_secrets} | to_json }}"
    tasks = [
        {"copy": {"content": content, "dest": "/run/test/access.yaml", "mode": "0600"}},
        {"import_role": {"name": "agent", "tasks_from": "token"}},
    ]
    status, output = host.run_playbook([{"hosts": "lb1", "tasks": tasks}], rocinante_access=callers, agent_token=TOKEN)
    assert status == 0, output
    cluster |= {
        "tls": {"authority": "/run/test/authority.crt", "certificate": "/run/test/a.crt", "key": "/run/test/a.key"},
        "auth": {"accessFile": "/run/test/access.yaml"},
        "storage": {"engine": "memory", "dataDir": "/run/test/data"},
    }
    host.write_file("/run/test/node.yaml", json.dumps({"artifact": {"cluster": cluster}}))
    host.start_process("sh", "-c", "echo; exec rocinante node --config /run/test/node.yaml >/run/test/node.log 2>&1")
    wait_until(
        lambda: host.sh("rocinante backend list >/run/test/list.log 2>&1 && echo ok || true"),
        lambda: host.sh("cat /run/test/list.log /run/test/node.log"),
    )
    assert "no token was presented" in host.sh("ROCINANTE_TOKEN= rocinante backend list 2>&1 || true")
    assert host.sh("stat --format='%U %a' /etc/rocinante/agents.env") == "root 600"
