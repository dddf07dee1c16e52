"""Tests what a browser needs from a cluster with a secret: a CA that it can trust, and no request for a certificate."""

import ssl

import httpx
import pytest

from rocinante.net import ca
from rocinante.net.certificates import read_certificates
from rocinante.net.secret import create_secret
from rocinante.net.tls_manager import handshake_error
from tests.integration.node.helpers import install_secret, reload_config
from tests.integration.tls.helpers import run_command
from tests.support.cluster import Cluster

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("browsers"), 1, tls={"names": ["*.lb.example.net", "app"]}) as cluster:
        install_secret(cluster, create_secret() + create_secret())
        cluster.start()
        yield cluster


@pytest.fixture(scope="module")
def browser_authority(cluster):
    return run_command("--config", cluster.config, "secret", "ca", "--browser").stdout


def sign_with_secret(cluster, name, directory):
    content = (file := cluster.config.with_suffix(".secret")).read_bytes()
    issued = ca.generate_certificate(ca.find_key_pair(read_certificates(content, file), content), "app", [name], 30)
    (path := directory / "issued.pem").write_bytes(issued.certificate_pem + issued.key_pem)
    return path


def get_login(cluster, context, **options):
    with httpx.Client(verify=context, trust_env=False, **options) as http:
        return http.get(f"https://127.0.0.1:{cluster.nodes[1].rest}/v1/login")


def test_browser_authority_verifies_the_nodes(cluster, browser_authority):
    assert browser_authority.count("BEGIN CERTIFICATE") == 2
    context = ssl.create_default_context(cadata=browser_authority)
    assert get_login(cluster, context, headers=cluster.nodes[1].headers).is_success


@pytest.mark.parametrize(
    ("name", "is_valid"),
    [("a.lb.example.net", True), ("app", True), ("mail.example", False), ("bank.app", False), ("192.0.2.1", False)],
)
def test_browser_authority_certifies_no_other_site(cluster, browser_authority, tmp_path, name, is_valid):
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(sign_with_secret(cluster, name, tmp_path))
    error = handshake_error(server, ssl.create_default_context(cadata=browser_authority), name)
    assert error == "" if is_valid else "subtree violation" in error


def test_web_port_requests_a_certificate_only_if_a_caller_has_one(cluster, tmp_path):
    personal = ca.generate_certificate(ca.generate_ca("Employer"), "laptop", [], 30)
    (file := tmp_path / "personal.pem").write_bytes(personal.certificate_pem + personal.key_pem)
    context = ssl.create_default_context(cafile=cluster.config.with_suffix(".secret"))
    context.load_cert_chain(file)
    assert get_login(cluster, context, headers=cluster.nodes[1].headers).is_success

    (cluster.directory / "access.yaml").write_text("- {name: monitor, certificate: monitor.example, may: metrics}")
    reload_config(cluster, 1, "configuration reloaded")
    context.load_cert_chain(sign_with_secret(cluster, "monitor.example", tmp_path))
    assert get_login(cluster, context).json()["name"] == "monitor"
