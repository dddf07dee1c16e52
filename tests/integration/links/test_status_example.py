"""Runs docs/examples/status.py in two secure datacenters."""

import ast
import os
import subprocess
import sys
from contextlib import ExitStack

import pytest

from rocinante.net.secret import create_secret
from tests.integration.node.helpers import install_secret
from tests.integration.tls.helpers import issue_token
from tests.support.datacenters import Datacenters
from tests.support.doc_examples import EXAMPLES_DIRECTORY
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


def test_status_of_a_dead_instance_or_a_lost_datacenter_expires(tmp_path):
    def start(name, datacenter):
        environment = {"ROCINANTE_CLUSTER": datacenters[datacenter].endpoint(1), "ROCINANTE_TOKEN": tokens[datacenter]}
        command = [sys.executable, EXAMPLES_DIRECTORY / "status.py", name]
        process = subprocess.Popen(command, env=os.environ | environment, stdout=subprocess.PIPE, text=True)
        stack.enter_context(process)
        stack.callback(process.kill)
        return process

    def wait_instances(*names):
        expected = {f"status/{name}": "ready" for name in names}
        wait_until(lambda: ast.literal_eval(watcher.stdout.readline()) == expected)

    links = {"keys": ["status/"], "holdSeconds": 1}
    with Datacenters(tmp_path, nodes=1, links=links) as datacenters, ExitStack() as stack:
        secret, tokens = create_secret(), {}
        for name in datacenters:
            install_secret(datacenters[name], secret)
            tokens[name] = issue_token(datacenters[name], "app", "keys: write status/")
        datacenters.start()
        watcher, dying, _ = start("a", "dc1"), start("b", "dc2"), start("c", "dc2")
        wait_instances("a", "b", "c")
        dying.kill()
        wait_instances("a", "c")
        datacenters["dc2"].kill(1)
        wait_instances("a")
        datacenters["dc2"].start()
        wait_instances("a", "c")
