"""Tests playbooks/prometheus.yml with promtool and a real Prometheus (`make collection-test`)."""

import getpass
import json
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path
from typing import Any, Final

import pytest
import yaml

from rocinante.net.tls import TlsFiles, create_client_context
from rocinante.server.auth.policy import hash_token
from tests.e2e.ansible.commands import BIN, INTERPRETER_OPTION, run_ansible
from tests.support.ca import CertificateAuthority
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.support.tools import requires

TOKEN: Final = "metrics-0123456789abcdef"
ADMIN_TOKEN: Final = "admin-0123456789abcdef"

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600), requires("promtool")]


def generate_scrape_config(directory: Path, groups: dict[str, Any], **variables: object) -> str:
    """Runs prometheus.yml with a local connection for every host, and returns its output."""
    (directory / "hosts.yml").write_text(yaml.safe_dump(groups | {"prometheus": {"hosts": {"monitor": None}}}))
    variables |= {"ansible_connection": "local", "ansible_become": False, "rocinante_cluster": "test"}
    variables |= {"scrape_directory": str(directory / "out"), "scrape_owner": getpass.getuser()}
    (directory / "variables.json").write_text(json.dumps(variables))
    options = ("-i", str(directory / "hosts.yml"), "-e", INTERPRETER_OPTION, "-e", f"@{directory}/variables.json")
    result = run_ansible(
        directory, str(BIN / "ansible-playbook"), *options, "--diff", "-vvv", "playbooks/prometheus.yml"
    )
    assert TOKEN not in result.stdout + result.stderr
    return result.stdout + result.stderr


def describe_nodes(authority: Any, **modes: str) -> dict[str, Any]:
    """Returns what the configure role would read from nodes with these values of `rocinante_tls`."""
    nodes = {name: {"tls": mode, "authority": authority.read_text()} for name, mode in modes.items()}
    return {"nodes": nodes, "scrape_token": ""}


def test_scrape_configuration_lists_nodes_and_reachable_agents(tmp_path: Path) -> None:
    nodes = {
        "a": {"ansible_host": "192.0.2.1", "rocinante_datacenter": "dc1"},
        "b": {"ansible_host": "2001:db8::2", "rocinante_datacenter": "no", "rocinante_rest_port": 8001},
    }
    groups = {
        "rocinante": {"hosts": nodes, "vars": {"rocinante_tokens": ["anonymous"]}},
        "gateways": {"hosts": {"a": None, "b": {"gateway_options": "--hold 5 --metrics=[::]:9435"}}},
        "load_balancers": {
            "hosts": {
                "lb1": {"balancer_options": "--metrics 192.0.2.21:9436"},
                "lb2": {"balancer_options": "--metrics 127.0.0.1:9436"},
            }
        },
        "directors": {"hosts": {"lvs1": {"director_options": "--metrics 192.0.2.31:9437"}}},
        "rate_limits": {"hosts": {"front.example.net": {"ratelimit_listen": "0.0.0.0:8081"}, "a": None}},
    }
    output = generate_scrape_config(
        tmp_path,
        groups,
        configure_secrets=describe_nodes(CertificateAuthority(tmp_path / "ca").path, a="both", b="false"),
    )
    assert "scrape.yml changed" in output, output[-3000:]
    labels_by_target = {
        target: group["labels"]
        for name in ("nodes.yml", "agents.yml")
        for group in yaml.safe_load((tmp_path / "out" / name).read_text())
        for target in group["targets"]
    }
    assert labels_by_target == {
        "192.0.2.1:7401": {"cluster": "test", "datacenter": "dc1"},
        "[2001:db8::2]:8001": {"cluster": "test", "datacenter": "no", "__scheme__": "http"},
        "[2001:db8::2]:9435": {"cluster": "test", "datacenter": "no", "agent": "conntrack"},
        "192.0.2.21:9436": {"cluster": "test", "agent": "haproxy"},
        "192.0.2.31:9437": {"cluster": "test", "agent": "ipvs"},
        "front.example.net:8081": {"cluster": "test", "agent": "ratelimit"},
    }
    check_result = run_ansible(tmp_path, "promtool", "check", "config", str(tmp_path / "out" / "scrape.yml"))
    assert check_result.returncode == 0, check_result.stdout + check_result.stderr


def test_scrape_configuration_requires_token_with_auth_enabled(tmp_path: Path) -> None:
    node = {"rocinante_datacenter": "dc1", "rocinante_tokens": [ADMIN_TOKEN], "rocinante_tls": False}
    assert "Nothing was done. scrape_token must be" in generate_scrape_config(
        tmp_path, {"rocinante": {"hosts": {"a": node}}}
    )
    assert not (tmp_path / "out").exists()


def query_prometheus(port: int, expression: str) -> list[dict[str, str]]:
    """Returns the labels of the matching series, or an empty list while Prometheus is starting."""
    url = f"http://127.0.0.1:{port}/api/v1/query?{urllib.parse.urlencode({'query': expression})}"
    try:
        with urllib.request.urlopen(url, timeout=30) as response:
            return [series["metric"] for series in json.load(response)["data"]["result"]]
    except OSError:
        return []


def test_prometheus_scrapes_node_with_tls_and_token(tmp_path: Path) -> None:
    files = CertificateAuthority(tmp_path / "ca").files()
    callers = {"callers": [{"name": "prometheus", "token": hash_token(TOKEN), "may": "metrics"}]}
    for name, text in {"tokens": ADMIN_TOKEN, "access.yaml": yaml.safe_dump(callers)}.items():
        (tmp_path / name).touch(0o600)
        (tmp_path / name).write_text(text)
    port, unused_port = free_ports(2)
    with Cluster(
        tmp_path / "cluster",
        nodes=1,
        tls={kind: str(getattr(files, kind)) for kind in ("authority", "certificate", "key")},
        auth={"tokenFile": str(tmp_path / "tokens"), "accessFile": str(tmp_path / "access.yaml")},
        datacenters=[{"name": "dc2", "controllers": [{"address": "127.0.0.1", "port": unused_port}]}],
    ) as cluster:
        node = cluster.nodes[1]
        node.tls, node.headers = (
            create_client_context(TlsFiles(files.authority)),
            {"Authorization": f"Bearer {ADMIN_TOKEN}"},
        )
        cluster.start()
        host = {"rocinante_address": node.address, "rocinante_rest_port": node.rest, "rocinante_datacenter": "dc1"}
        groups = {"rocinante": {"hosts": {"node1": host}}}
        output = generate_scrape_config(
            tmp_path, groups, scrape_token=TOKEN, configure_secrets=describe_nodes(files.authority, node1="true")
        )
        assert "scrape.yml changed" in output, output[-3000:]
        assert (tmp_path / "out" / "token").stat().st_mode & 0o777 == 0o600
        config = tmp_path / "prometheus.yml"
        config.write_text((tmp_path / "out" / "scrape.yml").read_text().replace("15s", "1s"))
        options = [f"--config.file={config}", f"--storage.tsdb.path={tmp_path / 'data'}"]
        with subprocess.Popen(["prometheus", *options, f"--web.listen-address=127.0.0.1:{port}"]) as prometheus:
            try:
                cluster.wait_until(
                    lambda: bool(query_prometheus(port, "rocinante_link_mode")), "Prometheus scraped the link"
                )
                (up,) = query_prometheus(port, 'up{job="rocinante"} == 1')
                assert (up["cluster"], up["datacenter"]) == ("test", "dc1")
                assert {series["datacenter"] for series in query_prometheus(port, "rocinante_link_mode")} == {"dc2"}
                assert query_prometheus(port, '{exported_datacenter!=""}') == []
            finally:
                prometheus.kill()
