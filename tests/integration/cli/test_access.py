"""Tests `rocinante access token`, and the warnings of `rocinante config check` about unrestricted access."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from rocinante.server.auth.access_file import read_callers
from rocinante.server.auth.policy import hash_of
from tests.integration.cli.runner import Run
from tests.support.policy_stores import OLD

CLUSTER = """\
artifact:
  cluster:
    name: test
    auth: {{{auth}}}
    controllers:
      - {{address: {address}, port: 35001, rest: 8001}}
      - {{address: {address}, port: 35002, rest: 8002}}
      - {{address: {address}, port: 35003, rest: 8003}}
"""


def test_a_token_and_its_place_in_the_file(cli: Run, tmp_path: Path) -> None:
    ran = cli("access", "token", "balancer", "--may", "flows: write", "--may", "keys read /a b/*")
    (secret,) = re.findall(r"roc_[\w-]{43}", ran.err)
    assert secret not in ran.text
    file = tmp_path / "access.yaml"
    file.write_text(f"callers:\n{ran.text}")
    (listed,) = read_callers(file)
    assert (listed.name, listed.hashes) == ("balancer", (hash_of(secret),))
    assert [str(right) for right in listed.rights] == ["flows: write", "keys: read /a b/"]
    assert "balancer token flows: write, keys: read /a b/" in " ".join(cli("access", "check", str(file)).text.split())
    assert cli("access", "token", "balancer").err != ran.err, "every token must be unique"
    file.write_text("callers: 1")
    assert cli("access", "check", str(file)).status == 2


def test_a_token_that_is_saved_or_known_is_not_shown(cli: Run, tmp_path: Path) -> None:
    file = tmp_path / "balancer.token"
    ran = cli("access", "token", "balancer", "--save", str(file))
    assert ran.err == ""
    assert file.stat().st_mode & 0o777 == 0o600
    assert hash_of(file.read_text().strip()) in ran.text
    again = cli("access", "token", "balancer", "--of", str(file), "-o", "json")
    assert json.loads(again.out) == {"name": "balancer", "token": hash_of(file.read_text().strip()), "may": []}
    assert "File exists" in cli("access", "token", "x", "--save", str(file)).err
    assert "--may: expected admin, peer" in cli("access", "token", "x", "--may", "all").err
    assert cli("access", "token", "a b").status == 2


CHECKS = [
    # auth section, node address, exit status, expected message
    ("", "127.0.0.1", 0, ""),
    ("", "192.0.2.1", 0, ":5: artifact.cluster.controllers: any client that can reach 192.0.2.1 has full access"),
    ("tokenFile: {tokens}", "192.0.2.1", 0, "is not encrypted"),
    ("tokenFile: {open}", "192.0.2.1", 0, "has full access"),
    ("tokenFile: {open}, accessFile: {access}", "192.0.2.1", 0, "is not encrypted"),
    ("accessFile: {access}", "192.0.2.1", 0, ":4: artifact.cluster.auth: the nodes have no credentials for each other"),
    ("accessFile: {wrong}", "127.0.0.1", 2, ":4: artifact.cluster.auth.accessFile: {wrong}:1: callers[0].may: missing"),
    ("accessFile: {none}", "127.0.0.1", 2, "{none} cannot be read on this host: No such file or directory"),
    ("accessFile: {none}", "192.0.2.1", 0, "{none} cannot be read on this host: No such file or directory"),
]


@pytest.mark.parametrize(("auth", "address", "status", "said"), CHECKS, ids=range(len(CHECKS)))
def test_config_check_looks_at_who_is_let_in(
    auth: str, address: str, status: int, said: str, cli: Run, tmp_path: Path
) -> None:
    files = {name: tmp_path / name for name in ("tokens", "open", "access", "wrong", "none")}
    texts = (OLD, f"{OLD}\nanonymous", f"callers: [{{name: a, token: {hash_of(OLD)}, may: metrics}}]", "callers: [{}]")
    for path, text in zip(files.values(), texts, strict=False):
        path.touch(mode=0o600)
        path.write_text(text)
    yaml = tmp_path / "cluster.yaml"
    yaml.write_text(CLUSTER.format(auth=auth.format(**files), address=address))
    ran = cli("config", "check", str(yaml))
    assert ran.status == status
    assert said.format(**files) in ran.err
    assert bool(said) == bool(ran.err)
