"""Tests `rocinante secret`, and where a command sends the credentials that it finds on its host."""

import errno
import json
import os
from unittest.mock import Mock

import pytest

from rocinante.cli import credentials
from rocinante.cli.common import CliSettings
from rocinante.net.secret import create_secret
from rocinante.net.tls import read_authorities
from rocinante.net.tokens import read_client_token, read_tokens

OWN, OTHER = "127.0.0.1:7400", "192.0.2.9:7400"


@pytest.fixture
def host(tmp_path, monkeypatch):
    """Makes a temporary directory this host's /etc/rocinante."""
    monkeypatch.setattr(os, "environ", {})
    for name in ("LOCAL_CONFIG_FILE", "LOCAL_TOKEN_FILE", "LOCAL_CA_FILE", "LOCAL_AGENTS_FILE"):
        monkeypatch.setattr(credentials, name, tmp_path / getattr(credentials, name).name)
    return tmp_path


def write_private(file, content):
    file.touch(mode=0o600)
    file.write_text(content)
    return file


def write_config(directory, listen="127.0.0.1", **options):
    node = {"address": "127.0.0.1", "port": 7400, "rest": 7401, "listen": listen}
    file = directory / "rocinante.yaml"
    file.write_text(json.dumps({"artifact": {"cluster": {"name": "shop", "controllers": [node], **options}}}))
    return str(file)


@pytest.mark.parametrize(
    ("cluster", "endpoints", "cacert", "expected"),
    [
        ("secret", None, None, "token tls"),
        ("secret", OTHER, None, "token tls"),
        ("secret", OTHER, "own", "token tls"),
        ("secret", OTHER, "foreign", "tls"),
        ("secret", OTHER, "both", "tls"),
        ("secret", OTHER, "", ""),
        ("secret", OWN, "", ""),
        ("anonymous", None, None, ""),
        ("plain", OWN, None, "token"),
        ("plain", OTHER, None, ""),
        ("tokens", None, None, "token"),
        ("tokens", OWN, None, "token"),
        ("tokens", OTHER, None, ""),
        ("tokens", f"{OWN},{OTHER}", None, ""),
        ("tokens", OTHER, "foreign", "tls"),
    ],
)
def test_found_token_goes_only_to_the_local_cluster(cluster, endpoints, cacert, expected, host):
    own, foreign = create_secret(allows_anonymous=cluster == "anonymous"), create_secret()
    if cluster == "tokens":
        write_config(host, auth={"tokenFile": str(write_private(host / "tokens", "a-token-of-sufficient-length"))})
    else:
        write_private(host / "rocinante.secret", own)
        write_config(host, tls={"plain": cluster == "plain"})
    if cacert is not None:
        content = {"own": own, "foreign": foreign, "both": own + foreign}.get(cacert)
        os.environ["ROCINANTE_CACERT"] = str(write_private(host / "ca.crt", content)) if content else ""
    CliSettings(cluster=endpoints).resolve_endpoints()
    assert bool(os.environ.get("ROCINANTE_TOKEN")) == ("token" in expected)
    assert bool(os.environ.get("ROCINANTE_CACERT")) == ("tls" in expected)


def test_token_of_another_cluster_keeps_its_own_ca(host):
    write_private(host / "rocinante.secret", create_secret())
    write_config(host)
    os.environ["ROCINANTE_TOKEN"] = read_client_token(write_private(host / "other.secret", create_secret()))
    CliSettings(cluster=OTHER).resolve_endpoints()
    assert "ROCINANTE_CACERT" not in os.environ


def test_reload_finds_a_rotated_secret(host):
    secret = write_private(host / "rocinante.secret", create_secret())
    write_config(host)
    (settings := CliSettings()).resolve_endpoints()
    secret.write_text(create_secret())
    settings.reload_token_and_config()
    assert os.environ["ROCINANTE_TOKEN"] == read_tokens(secret).presented


def test_created_secret_is_private_and_never_replaced(cli, tmp_path):
    file = tmp_path / "rocinante.secret"
    assert cli("secret", "create", str(file)).status == 0
    assert file.stat().st_mode & 0o777 == 0o600
    authorities = read_authorities(file)
    assert "already exists" in cli("secret", "create", str(file)).err
    assert read_authorities(file) == authorities


def test_failed_write_leaves_no_secret_file(cli, tmp_path, monkeypatch):
    file = tmp_path / "rocinante.secret"
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    assert "No space left on device" in cli("secret", "create", str(file)).err
    assert not file.exists()


@pytest.mark.parametrize(
    "command", ["config check", "status --config", "proxy check --services", "agent ratelimit check"]
)
def test_secret_in_place_of_a_yaml_file_is_not_printed(cli, tmp_path, command):
    file = tmp_path / "rocinante.secret"
    assert cli("secret", "create", str(file)).status == 0
    result = cli(*command.split(), str(file))
    assert "got plain text" in result.err
    assert read_tokens(file).presented[:12] not in result.err + result.text


def test_config_check_requires_authentication_beyond_loopback(cli, tmp_path):
    config = write_config(tmp_path, listen="0.0.0.0")
    result = cli("config", "check", config)
    assert result.status == 2
    assert f"rocinante secret create {tmp_path}/rocinante.secret" in result.err

    cli("secret", "create", "--anonymous", str(tmp_path / "rocinante.secret"))
    result = cli("config", "check", config)
    assert result.status == 0
    assert "has full access" in result.err

    result = cli("config", "check", write_config(tmp_path, grpc={"transport": "grpcio"}))
    assert result.status == 2
    assert "grpcio cannot serve TLS and plaintext" in result.err
