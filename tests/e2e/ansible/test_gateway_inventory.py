"""Tests the checks that compare the gateways of an inventory with each other, and with the cluster."""

import itertools
import json
import re
import subprocess
from pathlib import Path

import jinja2
import pytest
import yaml

from rocinante.flows.key import zone_for_group
from tests.e2e.ansible.commands import BIN, COLLECTION, INTERPRETER_OPTION, run_ansible
from tests.e2e.ansible.modules import import_plugin
from tests.support.tools import ROOT, requires

TOKEN = "gateways-0123456789abcdef"
BGP = {"as": 65010, "neighbors": [{"address": "10.1.1.1", "as": 65001}], "networks": ["192.0.2.1", "10.255.0.0/16"]}
SERVICES = {"mqtt": {"protocol": "tcp", "listen": "192.0.2.1:1883", "backends": ["10.1.0.21:1883"]}}
VIRTUAL = [{"address": "192.0.2.1/24", "interface": "eth0"}]
PREFIX = "rocinante_gateway_"


def look_up(name, terms, groups, hostvars):
    variables = {"groups": groups, "hostvars": hostvars, "ansible_play_hosts_all": list(hostvars)}
    return import_plugin(f"lookup.{name}").LookupModule().run(terms, variables)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({}, ""),
        ({"return_addresses": "10.255.1.1"}, "lb1 and lb2 have the return address 10.255.1.1"),
        ({"return_addresses": "10.255.1.1", "addresses": VIRTUAL}, ""),
        ({"return_addresses": ["10.254.1.2"]}, "networks must include 10.254.1.2"),
        ({"return_addresses": ["10.255.1.16/28"]}, ""),
        ({"return_addresses": ["10.255.1.0/28"]}, "lb1 and lb2 have the return address 10.255.1.1"),
        ({"return_addresses": ["10.254.1.0/28"]}, "networks must include 10.254.1.0/28"),
        ({"return_addresses": ["10.255.1.17/28"]}, "10.255.1.17/28 has host bits set"),
        ({"return_addresses": ["10.255.2.0/24"]}, "has more than 16 addresses"),
        ({"bgp": BGP | {"networks": "10.255.0.0/16"}}, "networks must include 192.0.2.1"),
        ({"bgp": BGP | {"neighbors": []}}, "IPv4 services need a neighbor"),
        ({"bgp": BGP | {"neighbors": ["10.1.1.1"]}}, "expected {as: NUMBER"),
        ({"bgp": BGP | {"as": "65001"}}, "another AS number"),
        ({"services": ""}, "lb2 needs rocinante_gateway_services"),
    ],
)
def test_routes_that_would_fail_are_rejected(change, message):
    first = {"services": SERVICES, "bgp": BGP, "return_addresses": ["10.255.1.1"], "addresses": VIRTUAL}
    second = first | {"return_addresses": ["10.255.1.2"], "addresses": []} | change
    hosts = {name: {PREFIX + key: item[key] for key in item} for name, item in (("lb1", first), ("lb2", second))}
    problems = look_up("agent_problems", ["gateway"], {"rocinante_gateways": list(hosts)}, hosts)
    assert bool(problems) == bool(message)
    assert all(message in problem["message"] for problem in problems)


@pytest.mark.parametrize(
    ("role", "group", "variables", "needed"),
    [
        ("gateway", "gateways", {}, "flows: write"),
        ("gateway", "gateways", {"gateway_group": "edge"}, f"flows: write zone {zone_for_group('edge')}"),
        ("director", "directors", {}, f"flows: write zone {zone_for_group('ipvs')}"),
        ("balancer", "load_balancers", {}, "sticks: write"),
        ("ratelimit", "rate_limits", {}, "sticks: write"),
    ],
)
def test_missing_permission_of_each_agent_is_named(role, group, variables, needed):
    def check(*permissions):
        callers = [{"name": "agents", "secret": TOKEN, "may": list(permissions)}]
        hosts = {"a": {"rocinante_access": callers}, "lb1": {"rocinante_agent_token": TOKEN, **variables}}
        return look_up("agent_problems", [role], {"rocinante": ["a"], f"rocinante_{group}": ["lb1"]}, hosts)

    (problem,) = check("sessions: write", "flows: write zone 7", "sticks: read")
    assert problem["message"].endswith(f'lacks "{needed}"')
    assert check(needed) == check("admin") == check("flows: write", "sticks: write") == []


def describe_gateway(interface="", site="dc1", **variables):
    links = [{"ifname": interface, "addr_info": [{"local": "192.0.2.1" if interface else "192.0.2.11"}]}]
    return {"agent_links": {"stdout": json.dumps(links)}, "agent_site": site, "gateway_addresses": VIRTUAL, **variables}


@pytest.mark.parametrize(
    ("first", "second", "message"),
    [
        ("eth0", describe_gateway(), ""),
        ("eth0", describe_gateway("eth0"), "lb1 and lb2 each hold 192.0.2.1"),
        ("eth0", describe_gateway("lo"), ""),
        ("eth0", describe_gateway("eth0", "dc2"), ""),
        ("eth0", describe_gateway("eth0", gateway_group="berlin"), ""),
        ("", describe_gateway(), "No gateway of the inventory holds 192.0.2.1"),
        ("", describe_gateway(gateway_manage_keepalived=False), ""),
        ("", {}, ""),  # outside --limit
    ],
)
def test_virtual_address_needs_exactly_one_holder(first, second, message):
    hosts = {"lb1": describe_gateway(first), "lb2": second}
    problems = look_up("holder_problems", [], {"rocinante_gateways": list(hosts)}, hosts)
    assert [problem[: len(message)] for problem in problems] == ([message] if message else [])


def test_gateway_that_was_deleted_from_the_inventory_is_named():
    reports = [
        ("conntrack", "deleted", "", "ready"),
        ("conntrack", "host-a", "", "ready"),  # it has left the group, but is still a node
        ("conntrack", "host-b", "", "ready"),
        ("conntrack", "excluded", "", "ready"),
        ("conntrack", "lost", "", "silent"),
        ("sniff", "host-a", "eth0", "ready"),
        ("balancer", "proxy", "agent affinity, pid 7", "not ready"),
        ("balancer", "application", "pid 7", "ready"),
    ]
    agents = [dict(zip(("kind", "host", "place", "state"), report, strict=True)) for report in reports]
    hosts = {name: {"agent_state": {"hostname": f"host-{name}"}} for name in "ab"} | {"excluded.example.net": {}}
    groups = {"rocinante": ["a"], "rocinante_gateways": ["b", "excluded.example.net"]}
    unlisted = look_up("unlisted_agents", [json.dumps({"agents": agents})], groups, hosts)
    assert unlisted == ["affinity on proxy", "conntrack on deleted", "conntrack on host-a"]


RENDER_PLAYBOOK = """\
- hosts: dc2-gateway1
  connection: local
  gather_facts: false
  vars: {gateway_bgp: "{{ rocinante_gateway_bgp | combine(more, list_merge='append') }}"}
  tasks:
    - assert: {that: "query('rocinante.cluster.agent_problems', 'gateway') == []"}
    - assert: {that: "'198.51.100.131:1883' in lookup('rocinante.cluster.services', 'gateway_services')"}
    - assert: {that: "rocinante_gateway_services.mqtt.failover"}
    - template: {src: "{{ source }}", dest: "{{ playbook_dir }}/bird.conf"}
"""


@pytest.mark.slow
@requires("bird")
def test_routed_example_gets_the_bird_configuration_of_the_manual(tmp_path):
    (tmp_path / "play.yml").write_text(RENDER_PLAYBOOK)
    more = {"router_id": "10.1.1.11", "neighbors": [{"address": "2001:db8::1", "as": 1}], "networks": ["2001:db8::/48"]}
    variables = json.dumps({"source": f"{COLLECTION}/roles/gateway/templates/bird.conf.j2", "more": more})
    options = ("-i", "inventories/routed", "-e", INTERPRETER_OPTION, "-e", variables)
    result = run_ansible(tmp_path, str(BIN / "ansible-playbook"), *options, str(tmp_path / "play.yml"))
    assert result.returncode == 0, result.stdout + result.stderr
    subprocess.run(["bird", "-p", "-c", tmp_path / "bird.conf"], check=True)
    text = (tmp_path / "bird.conf").read_text()
    assert "neighbor 198.51.100.1 as 65002;" in text
    manual = (ROOT / "docs/examples/bird.conf").read_text()
    shared = re.findall(r"(?ms)^(?:protocol kernel|protocol bfd|function|filter|template) .*?^\}", manual)
    assert len(shared) == 6
    assert [block for block in shared if block not in text] == []


@pytest.mark.parametrize(("variables", "added"), [({}, ""), ({"gateway_sync_delay": "1s"}, " --sync-delay 1s")])
def test_agent_options_have_a_sync_delay_only_if_it_is_set(variables, added):
    role = Path(COLLECTION, "roles/gateway")
    defaults = yaml.safe_load((role / "defaults/main.yml").read_text())
    environment = jinja2.Environment()
    environment.filters |= {"split": str.split, "flatten": itertools.chain.from_iterable}
    settings = defaults | {"gateway_install": "always", "gateway_addresses": VIRTUAL} | variables
    text = environment.from_string((role / "templates/agent.default.j2").read_text()).render(settings)
    assert text.endswith(f"\nCONNTRACK_OPTIONS=--install always --virtual-address 192.0.2.1{added}")


def test_gateway_role_has_the_networkd_configuration_of_the_manual():
    template = Path(COLLECTION, "roles/gateway/templates/networkd.conf.j2").read_text()
    assert template.endswith((ROOT / "docs/examples/networkd.conf").read_text())
