"""Tests the formats of the secret and of tokens that carry a CA, and the certificates that a node issues."""

import asyncio
import time
from datetime import timedelta

import pytest
from cryptography import x509

from rocinante.config import AuthOptions, ClusterConfig, TlsOptions
from rocinante.errors import ConfigError, InvalidArgument
from rocinante.net.dial import dial
from rocinante.net.secret import SecretTlsFiles, create_secret
from rocinante.net.server_connection import CallStarted, ServerConnection
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tokens import (
    TokenSet,
    bearer_header,
    bearer_metadata,
    read_client_token,
    read_tokens,
    resolve_client_token,
    split_token,
)
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.daemon.credentials import configure_tls

SECRET, OTHER = create_secret(), create_secret()


@pytest.fixture
def file(tmp_path):
    (file := tmp_path / "cluster.secret").touch(mode=0o600)
    file.write_text(SECRET)
    return file


def load(file):
    return TlsManager(SecretTlsFiles.from_secret(file, ("192.0.2.1",)), address="192.0.2.1")


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")])
def test_secret_yields_a_token_and_a_trusted_certificate(encoding, newline, file):
    file.write_text(SECRET.strip(), encoding, newline=newline)
    token, authorities = split_token(read_client_token(file))
    assert read_tokens(file).accepted == (token,)
    assert not read_tokens(file).anonymous
    assert len(authorities) == 1
    assert load(file).alarms == ()


def test_certificate_tolerates_a_wrong_clock_and_the_ca_lasts_decades(file):
    tls = load(file)
    certificate = x509.load_pem_x509_certificate(tls.parts.certificate)
    assert certificate.not_valid_before_utc.timestamp() < time.time() - timedelta(days=360).total_seconds()
    assert certificate.not_valid_after_utc - certificate.not_valid_before_utc < timedelta(days=825)
    assert tls.authority_ends_s > time.time() + timedelta(days=25 * 365).total_seconds()


@pytest.mark.parametrize(("days", "is_renewed"), [(29, False), (31, True), (-31, True)])
def test_certificate_is_renewed_after_a_month(days, is_renewed, file, monkeypatch):
    tls, later_s = load(file), time.time() + days * 86_400
    monkeypatch.setattr(time, "time", lambda: later_s)
    assert tls.reload() == is_renewed


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (SECRET[: SECRET.index("-----BEGIN CERT") + 99], "is truncated"),
        (SECRET[: SECRET.index("-----BEGIN PRIV")], "has no unencrypted EC or RSA key"),
        (
            SECRET[: SECRET.index("-----BEGIN PRIV")] + OTHER[OTHER.index("-----BEGIN PRIV") :],
            "first key",
        ),
        (SECRET[: SECRET.index("-----BEGIN")], "contains no certificate"),
    ],
    ids=["half a certificate", "no key", "another key", "only a token"],
)
def test_damaged_secret_is_refused_and_replaces_no_certificate(content, problem, file):
    tls = load(file)
    parts = tls.parts
    file.write_text(content)
    with pytest.raises(ConfigError, match=problem):
        tls.reload()
    assert tls.parts == parts


def test_truncated_key_is_not_taken_for_tokens(file):
    file.write_text(SECRET[:-60])
    with pytest.raises(ConfigError, match="is truncated"):
        read_tokens(file)


def test_token_is_sent_without_its_ca(file):
    assert bearer_header(read_client_token(file)) == bearer_header(read_tokens(file).presented)


@pytest.mark.parametrize("missing", [1, 2, 3, 4, 200])
def test_truncated_token_is_refused(missing, file):
    with pytest.raises(InvalidArgument, match="truncated"):
        split_token(read_client_token(file)[:-missing])


@pytest.mark.parametrize("width", [40, 64, 76, 80, 120, 200])
def test_wrapped_token_is_not_taken_for_tokens_without_a_ca(width, file):
    token = read_client_token(file)
    file.write_text("\n".join(token[start : start + width] for start in range(0, len(token), width)))
    with pytest.raises(ConfigError):
        read_client_token(file)


def test_whitespace_around_a_pasted_token_is_ignored(file):
    token = read_client_token(file)
    assert resolve_client_token(f" {token}\r\n") == token


@pytest.mark.parametrize("withholds", [True, False])
def test_token_reaches_a_node_without_tls_only_if_configured(withholds, file):
    async def call_plaintext_node():
        received = asyncio.get_running_loop().create_future()

        async def serve(reader, writer):
            connection = ServerConnection(0.0)
            while not received.done() and (data := await reader.read(65_536)) and data[0] != 0x16:
                connection.receive(data, 0.0)
                writer.write(connection.data_to_send())
                for event in connection.pop_events():
                    if isinstance(event, CallStarted):
                        received.set_result(dict(event.metadata))
            writer.close()

        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            channel = await dial(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", tls=tls)
            channel.call("/a/B", bearer_metadata("the-token-of-the-nodes"))
            try:
                return await received
            finally:
                channel.close()

    tls = load(file)
    config = ClusterConfig("shop", (), auth=AuthOptions(secret_file=file), tls=TlsOptions(plain=not withholds))
    configure_tls(tls, config, PolicyStore(TokenSet(anonymous=True)))
    assert ("authorization" in asyncio.run(call_plaintext_node())) != withholds
