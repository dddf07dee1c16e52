"""The manual and the roles have the keepalived track scripts that the gateway lab runs, at paths that keepalived
accepts."""

import re

import jinja2
import pytest

from rocinante.tools.netns import gateway
from tests.support.doc_examples import read_example
from tests.support.tools import ROOT


def parse_scripts(text: str) -> dict[str, list[str]]:
    text = re.sub(r"#.*", "", text)
    return {name: body.split() for name, body in re.findall(r"vrrp_script (\w+) \{(.*?)\}", text, re.DOTALL)}


@pytest.mark.parametrize(("agent", "role"), [("conntrack", "gateway"), ("ipvs", "director")])
def test_manual_and_role_have_tested_track_scripts(agent: str, role: str) -> None:
    tested = gateway._AGENT_CHECK_CONFIG.format(control=f"/run/rocinante-{agent}/control", address="192.0.2.1")
    manual = read_example(f"{role}/keepalived.conf")
    scripts = parse_scripts(manual)
    *common, last = scripts
    assert [scripts[name] for name in common] == list(parse_scripts(tested).values())
    assert last == "can_serve"  # tests/e2e/layer4 and tests/e2e/guest run the manual's text

    template = (ROOT / f"ansible/roles/{role}/templates/keepalived.conf.j2").read_text()
    blocks = re.findall(r"vrrp_script .*?(?=vrrp_instance)|track_script .*?\n  \}", template, re.DOTALL)
    for has_services, names in ((True, list(scripts)), (False, common)):
        settings = {"addresses": [{"address": "192.0.2.1/24"}], "priority": 100, "services": has_services}
        text = jinja2.Template("".join(blocks)).render({f"{role}_{key}": value for key, value in settings.items()})
        if not has_services:  # the released weight, which also results in the highest priority
            text = text.replace("weight 253", "weight 154")
        assert parse_scripts(text) == {name: scripts[name] for name in names}
        assert list_tracked(text) == names
    assert list_tracked(manual) == list(scripts)


@pytest.mark.parametrize("directory", ["ansible/roles", "docs", "rocinante"])
def test_script_paths_have_no_linked_directory(directory: str) -> None:
    """With `enable_script_security`, keepalived 2.3 disables a script below a symbolic link, such as /bin or /sbin."""
    pattern = re.compile(r"""\b(?:\w*script|notify\w*|misc_path|quorum_(?:up|down)) +["']?(/[\w/.-]+)""")
    files = [path for path in (ROOT / directory).rglob("*") if path.suffix in (".conf", ".j2", ".md", ".py")]
    scripts = {(script, file.name) for file in files for script in pattern.findall(file.read_text())}
    assert scripts
    assert not {(script, name) for script, name in scripts if not script.startswith(("/usr/", "/etc/"))}


def list_tracked(text: str) -> list[str]:
    return re.search(r"track_script \{(.*?)\}", re.sub(r"#.*", "", text), re.DOTALL)[1].split()
