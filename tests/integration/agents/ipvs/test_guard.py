"""Tests `rocinante agent ipvs guard` with the real firewall."""

import pytest

from rocinante.tools.netns.network import NamespaceNetwork
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.root, requires("ip", "nft")]


def test_rules_return_after_a_firewall_reload_and_after_an_edit(tmp_path):
    with NamespaceNetwork() as network:
        host = network.add_host("director")
        log = tmp_path / "log"
        host.start_python("-m", "rocinante", "agent", "ipvs", "guard", "--user=nobody", log=log)
        wait_until(lambda: "loaded" in log.read_text(), log.read_text)
        rules = host.run("nft", "list ruleset")
        assert "udp dport 8948 drop" in rules
        for loads, edit in enumerate(("flush ruleset", "flush chain ip rocinante-ipvs output"), 2):
            host.run("nft", edit)
            wait_until(lambda loads=loads: log.read_text().count("loaded") == loads, log.read_text)
            assert host.run("nft", "list ruleset") == rules
