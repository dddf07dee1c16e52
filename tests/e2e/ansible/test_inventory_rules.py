"""Unit tests of the plugins that resolve the services and the tokens of an inventory, against the product's parsers."""

import re
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Final
from unittest.mock import patch

import pytest
import yaml
from ansible.errors import AnsibleError

from rocinante.agents.services.config import load_services
from rocinante.flows.session import SESSION_ZONE, abbreviate_service
from rocinante.server.auth.access_file import read_caller_entries
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessPolicy, hash_token
from tests.e2e.ansible.commands import COLLECTION

with patch.object(sys, "path", [str(COLLECTION / "collections"), *sys.path]):
    access, services = (
        import_module(f"ansible_collections.rocinante.cluster.plugins.plugin_utils.{name}")
        for name in ("access", "services")
    )

SECRET, OTHER = "proxy-0123456789abcdef", "other-0123456789abcdef"
LONG_NAME: Final = "a-service-with-a-long-name"
HOSTS: Final = {
    "b": {"ansible_host": "2001:DB8:0::2", "ip": "10.2.0.2", "size": "3", "app_port": 9000},
    "a": {"ansible_host": "10.1.0.1", "ip": "10.2.0.1"},
    "c.example.net": {},
    "facts": {"ansible_host": "{{ ansible_default_ipv4.address }}"},
    "twin": {"ansible_host": "10.1.0.1"},
}
GROUPS: Final = {"app": ["b", "a"], "named": ["c.example.net"], "none": [], "facts": ["facts"], "twins": ["a", "twin"]}


def render(backends: object) -> str:
    return services.render_services({"web": {"backends": backends}}, services.Inventory(GROUPS, HOSTS), "variable")


@pytest.mark.parametrize(
    ("backends", "expected"),
    [
        ({"group": "app", "port": 80}, [("10.1.0.1:80", 1), ("[2001:db8::2]:80", 1)]),
        (["10.9.0.1:81", {"group": "named", "port": "80"}], [("10.9.0.1:81", 1), ("c.example.net:80", 1)]),
        (
            [{"group": "app", "addressVariable": "ip", "port": 80, "portVariable": "app_port", "weight": 2}],
            [("10.2.0.1:80", 2), ("10.2.0.2:9000", 2)],
        ),
        ([{"group": "app", "port": 80, "weightVariable": "size"}], [("10.1.0.1:80", 1), ("[2001:db8::2]:80", 3)]),
    ],
)
def test_group_becomes_backends(tmp_path: Path, backends: object, expected: list[tuple[str, int]]) -> None:
    (tmp_path / "services.yaml").write_text(render(backends))
    loaded = load_services(tmp_path / "services.yaml")["web"].backends
    assert [(str(backend.address), backend.weight) for backend in loaded] == expected


def test_draining_group_marks_each_backend(tmp_path: Path) -> None:
    (tmp_path / "services.yaml").write_text(render([{"group": "app", "port": 80, "draining": True}, "10.9.0.1:80"]))
    loaded = load_services(tmp_path / "services.yaml")["web"].backends
    assert [backend.is_draining for backend in loaded] == [True, True, False]


@pytest.mark.parametrize(
    ("item", "message"),
    [
        ({"group": "ap"}, ": the inventory has no group ap"),
        ({"group": "none"}, ": the group none has no hosts"),
        ({"port": None}, ": port is missing"),
        ({"port": None, "portVariable": "app_port"}, ": a does not set app_port"),
        ({"addressVariable": "ipv6"}, ": a does not set ipv6"),
        ({"wieght": 2}, ": unknown key wieght"),
        ({"weightVariable": "ansible_processor_vcpus"}, ".weightVariable: expected an inventory variable"),
        ({"group": "facts"}, ": ansible_host of facts depends on an undefined variable"),
        ({"group": "twins"}, ": a and twin are both 10.1.0.1:80"),
    ],
)
def test_faulty_group_is_named(item: dict[str, Any], message: str) -> None:
    with pytest.raises(AnsibleError, match=re.escape(f"variable.web.backends[0]{message}")):
        render([{"group": "app", "port": 80} | item])


def test_whole_file_as_mapping_gets_a_hint() -> None:
    with pytest.raises(AnsibleError, match="The keys of variable are the names of the services"):
        services.render_services({"services": {"web": {}}}, services.Inventory({}, {}), "variable")


def test_nodes_accept_the_hashed_secrets(tmp_path: Path) -> None:
    third = "third-0123456789abcdef"
    callers = [
        {"name": "proxies", "secret": [f"{SECRET}\n", OTHER], "token": hash_token(OTHER), "may": "metrics"},
        {"name": "deploy", "secret": third, "may": "metrics"},
    ]
    text = yaml.safe_dump({"callers": access.hash_secrets(callers)})
    assert "0123456789abcdef" not in text
    (tmp_path / "access.yaml").write_text(text)
    policy = AccessPolicy(callers=read_caller_entries(tmp_path / "access.yaml"))
    assert [policy.authenticate(token).name for token in (SECRET, OTHER, third)] == ["proxies", "proxies", "deploy"]


def test_callers_without_secret_are_unchanged() -> None:
    callers = [{"name": "a", "token": ["A" * 64], "until": "2027-06-30"}, {"name": "b", "certificate": "b.example"}]
    assert access.hash_secrets(callers) == callers


@pytest.mark.parametrize(
    "caller",
    [{"token": SECRET}, {"secrets": SECRET}, {SECRET: None}, {"secret": f"{SECRET} x"}, {"secret": None}, SECRET],
)
def test_misplaced_secret_is_rejected_without_being_shown(caller: object) -> None:
    with pytest.raises(AnsibleError, match=r"rocinante_access\[0\]") as error:
        access.hash_secrets([caller])
    assert SECRET not in str(error.value)


@pytest.mark.parametrize("service", ["web", LONG_NAME])
def test_permission_rule_agrees_with_the_nodes(service: str) -> None:
    texts = ["admin", "metrics", "peer", "link: dc2", " Sessions write  web ", "sessions:write"]
    for mode in ("read", "write"):
        texts += [f"{kind}: {mode}" for kind in ("flows", "sessions", "backends", "keys", "sticks")]
        texts += [f"flows: {mode} zone {zone}" for zone in (7, SESSION_ZONE)]
        names = ("web", "Web", "web2", LONG_NAME, abbreviate_service(LONG_NAME))
        texts += [f"{kind}: {mode} {name}" for kind in ("sessions", "backends") for name in names]
    needed = parse_permission(f"sessions: write {service}")
    expected = {text: parse_permission(text).covers(needed) for text in texts}
    assert {text: access.may_write_sessions(text, service) for text in texts} == expected


@pytest.mark.parametrize(
    ("node_tokens", "caller", "cause"),
    [
        ([OTHER], {"secret": SECRET, "may": ["metrics", "sessions: write web"]}, ""),
        ([OTHER], {"token": hash_token(SECRET).upper(), "may": "flows: write"}, ""),
        ([OTHER, SECRET], {"secret": OTHER}, ""),
        (["anonymous"], {"secret": OTHER}, ""),
        ([OTHER], {"name": "anonymous", "may": "flows: write"}, ""),
        ([OTHER], {"name": "anonymous", "may": "metrics"}, "matches no caller"),
        ([OTHER], {"token": "0" * 64, "may": "admin"}, "matches no caller"),
        (["anonymous"], {"secret": SECRET, "may": "sessions: write shop"}, 'lacks "sessions: write web"'),
    ],
)
def test_refusal_of_agent_is_explained(node_tokens: list[str], caller: dict[str, Any], cause: str) -> None:
    explanation = access.explain_refusal(SECRET, ["web"], node_tokens, [{"name": "proxies"} | caller])
    assert cause in explanation
    assert bool(explanation) == bool(cause)


def test_token_that_looks_like_a_hash_gets_a_hint() -> None:
    token = "ab" * 32
    assert "use the key secret" in access.explain_refusal(token, [], [OTHER], [{"name": "a", "token": token}])
