"""Tests that the examples for other languages work with a cluster that has a secret, as documented."""

import os
import subprocess

import pytest

from rocinante.net.secret import create_secret
from tests.integration.client.go_example import build_go_example, needs_go
from tests.integration.node.helpers import install_secret
from tests.integration.tls.helpers import issue_token, run_command
from tests.support.cluster import Cluster
from tests.support.doc_examples import EXAMPLES_DIRECTORY
from tests.support.nodejs import prepare_program
from tests.support.tools import ROOT, requires

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    """Returns the node, and the environment of a caller."""
    with Cluster(tmp_path_factory.mktemp("secure"), 1) as cluster:
        install_secret(cluster, create_secret())
        token, ca = issue_token(cluster, "app", "flows: write"), cluster.directory / "ca.crt"
        ca.write_text(run_command("secret", "ca", token=token).stdout)
        cluster.start()
        node = cluster.nodes[1]
        yield node, {"ROCINANTE_CLUSTER": node.endpoint, "ROCINANTE_TOKEN": token, "ROCINANTE_CACERT": str(ca)}


def run(command, environment):
    return subprocess.run(command, env=os.environ | environment, cwd=ROOT, capture_output=True, text=True, check=False)


def assert_needs_ca_and_works(command, environment):
    without_ca = run(command, environment | {"ROCINANTE_CACERT": ""})
    assert without_ca.returncode
    assert "a token needs TLS" in without_ca.stderr
    result = run(command, environment)
    assert result.stdout.splitlines() == ["its server: 10.0.0.5:8443", "a flow of 192.0.2.1:41234"], result.stderr


@requires("curl")
def test_curl_example_uses_the_token_only_with_tls(site):
    node, environment = site
    script = ["sh", EXAMPLES_DIRECTORY / "first.sh"]
    secure = [*script, node.url.replace("http:", "https:")]
    result = run(secure, environment)
    assert result.returncode == 0, result.stderr
    assert '"records":1' in result.stdout.replace(" ", "")
    assert "data:" in result.stdout
    assert "401" in run(secure, environment | {"ROCINANTE_TOKEN": ""}).stderr
    assert 'Protocol "http"' in run([*script, node.url], environment).stderr


def test_javascript_example_uses_the_token_only_with_tls(site, tmp_path):
    assert_needs_ca_and_works(prepare_program(EXAMPLES_DIRECTORY / "first.js", tmp_path), site[1])


@pytest.mark.extended
@needs_go
def test_go_example_uses_the_token_only_with_tls(site, tmp_path):
    assert_needs_ca_and_works([build_go_example(tmp_path)], site[1])
