"""Tests `rocinante access token`, and the warnings of `rocinante config check` about unrestricted access."""

import json
import re
from pathlib import Path

import pytest

from rocinante.server.auth.access_file import read_caller_entries
from rocinante.server.auth.policy import hash_token
from tests.integration.cli.runner import RunCli
from tests.support.policy_stores import OLD_TOKEN

CLUSTER_YAML = """\
artifact:
  cluster:
    name: test
    auth: {{{auth}}}
    controllers:
      - {{address: {address}, port: 35001, rest: 8001}}
      - {{address: {address}, port: 35002, rest: 8002}}
      - {{address: {address}, port: 35003, rest: 8003}}
"""


def test_token_prints_valid_access_file_entry(cli: RunCli, tmp_path: Path) -> None:
    result = cli("access", "token", "balancer", "--may", "flows: write", "--may", "keys read /a b/*")
    (secret,) = re.findall(r"roc_[\w-]{43}", result.err)
    assert secret not in result.text
    file = tmp_path / "access.yaml"
    file.write_text(f"callers:\n{result.text}")
    (caller,) = read_caller_entries(file)
    assert (caller.name, caller.hashes) == ("balancer", (hash_token(secret),))
    assert [str(permission) for permission in caller.permissions] == ["flows: write", "keys: read /a b/"]
    assert "balancer token flows: write, keys: read /a b/" in " ".join(cli("access", "check", str(file)).text.split())
    assert cli("access", "token", "balancer").err != result.err, "every token must be unique"
    file.write_text("callers: 1")
    assert cli("access", "check", str(file)).status == 2


def test_saved_or_existing_token_is_not_printed(cli: RunCli, tmp_path: Path) -> None:
    file = tmp_path / "balancer.token"
    result = cli("access", "token", "balancer", "--save", str(file))
    assert "includes no CA" in result.err
    assert file.read_text().strip() not in result.err
    assert file.stat().st_mode & 0o777 == 0o600
    assert hash_token(file.read_text().strip()) in result.text
    json_result = cli("access", "token", "balancer", "--of", str(file), "-o", "json")
    assert json.loads(json_result.out) == {"name": "balancer", "token": hash_token(file.read_text().strip()), "may": []}
    assert "File exists" in cli("access", "token", "x", "--save", str(file)).err
    assert "--may: expected admin, peer" in cli("access", "token", "x", "--may", "all").err
    assert cli("access", "token", "a b").status == 2


CONFIG_CHECK_CASES = [
    # auth section, node address, exit status, expected message
    ("", "127.0.0.1", 0, ""),
    ("", "192.0.2.1", 0, "a node that listens on 192.0.2.1 requires authentication"),
    ("tokenFile: {tokens}", "192.0.2.1", 0, "is not encrypted"),
    ("tokenFile: {open}", "192.0.2.1", 0, "has full access"),
    ("tokenFile: {open}, accessFile: {access}", "192.0.2.1", 0, "is not encrypted"),
    ("accessFile: {access}", "192.0.2.1", 0, ":4: artifact.cluster.auth: the nodes have no credentials for each other"),
    ("accessFile: {wrong}", "127.0.0.1", 2, ":4: artifact.cluster.auth.accessFile: {wrong}:1: callers[0].may: missing"),
    ("accessFile: {none}", "127.0.0.1", 2, "{none} cannot be read on this host: No such file or directory"),
    ("accessFile: {none}", "192.0.2.1", 0, "{none} cannot be read on this host: No such file or directory"),
]


@pytest.mark.parametrize(
    ("auth", "address", "status", "message"), CONFIG_CHECK_CASES, ids=range(len(CONFIG_CHECK_CASES))
)
def test_config_check_validates_access_control(
    auth: str, address: str, status: int, message: str, cli: RunCli, tmp_path: Path
) -> None:
    files = {name: tmp_path / name for name in ("tokens", "open", "access", "wrong", "none")}
    texts = (
        OLD_TOKEN,
        f"{OLD_TOKEN}\nanonymous",
        f"callers: [{{name: a, token: {hash_token(OLD_TOKEN)}, may: metrics}}]",
        "callers: [{}]",
    )
    for path, text in zip(files.values(), texts, strict=False):
        path.touch(mode=0o600)
        path.write_text(text)
    config_file = tmp_path / "cluster.yaml"
    config_file.write_text(CLUSTER_YAML.format(auth=auth.format(**files), address=address))
    result = cli("config", "check", str(config_file))
    assert result.status == status
    assert message.format(**files) in result.err
    assert bool(message) == bool(result.err)
