"""Validates configuration examples with the programs that read them. The scenarios of each agent run the others."""

import pytest

from rocinante.tools.netns.network import NamespaceNetwork
from tests.support.doc_examples import EXAMPLES_DIRECTORY, read_example
from tests.support.tools import requires


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("cluster/rocinante.yaml", "config check"),
        ("cluster/linked.yaml", "config check"),
        ("cluster/access.yaml", "access check"),
        ("director/services.yaml", "agent ipvs config --services"),
        ("limits/limits.yaml", "agent ratelimit check"),
        ("services/layer4.yaml", "proxy check --services"),
    ],
)
def test_rocinante_accepts_example(cli, name, command):
    result = cli(*command.split(), str(EXAMPLES_DIRECTORY / name))
    assert result.status == 0, result.err


def test_rocinante_accepts_example_with_tls_backends(cli, tmp_path):
    text = read_example("services/protocols.yaml")
    (tmp_path / "services.yaml").write_text(text.replace("internal-ca.pem", "certs/ca-certificates.crt"))
    result = cli("proxy", "check", "--services", str(tmp_path / "services.yaml"))
    assert result.status == 0, result.err


@pytest.mark.root
@requires("ip", "nft")
def test_nft_loads_firewall_of_the_nodes():
    with NamespaceNetwork() as network:
        host = network.add_host("node")
        host.run("nft", "-f", "-", text=read_example("cluster/firewall.nft"))
        assert "tcp dport { 7400, 7401 }" in host.run("nft", "list", "ruleset")


@pytest.mark.root
@requires("ip", "nft")
def test_nft_loads_rules_for_first_replies():
    rules = read_example("gateway/first-replies.nft")
    with NamespaceNetwork() as network:
        host = network.add_host("gateway")
        if host.run("sh", "-c", "nft 'add table inet t; add chain inet t c; add rule inet t c queue' 2>&1; true"):
            rules = rules.replace("queue flags bypass to 35", "accept")  # this kernel lacks nft_queue
        host.run("nft", "-f", "-", text=f"table inet gateway {{\n{rules}}}\n")
        assert "ct reply packets 1" in host.run("nft", "list", "ruleset")
