"""The manual and the roles have the keepalived track scripts that the gateway lab runs."""

from __future__ import annotations

import re

import pytest

from rocinante.tools.netns import gateway
from tests.support.tools import ROOT


def parse_scripts(text: str) -> dict[str, list[str]]:
    return {name: body.split() for name, body in re.findall(r"vrrp_script (\w+) \{(.*?)\}", text, re.DOTALL)}


@pytest.mark.parametrize(("agent", "role"), [("conntrack", "gateway"), ("ipvs", "director")])
def test_manual_and_role_have_tested_track_scripts(agent: str, role: str) -> None:
    tested = gateway._AGENT_CHECK_CONFIG.format(control=f"/run/rocinante-{agent}/control", address="192.0.2.1")
    for path in (f"docs/{agent}.md", f"ansible/roles/{role}/templates/keepalived.conf.j2"):
        text = re.sub(r"\{\{.*?\}\}", "192.0.2.1", (ROOT / path).read_text())
        scripts = parse_scripts(text)
        assert list(scripts.values()) == list(parse_scripts(tested).values()), path
        assert f"track_script {{ {' '.join(scripts)} }}" in " ".join(text.split()), path
