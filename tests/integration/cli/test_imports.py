"""Tests that frequent commands do not import the slow libraries that they have no use for."""

import subprocess
import sys

import pytest

from rocinante.net.secret import create_secret
from tests.integration.node.helpers import install_secret
from tests.support.cluster import Cluster
from tests.support.ports import refused_endpoint

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
from rocinante.__main__ import main
try:
    main()
finally:
    print(*sys.modules)
"""
SLOW_LIBRARIES = {"asyncio", "cryptography", "httpx", "numpy", "pydantic", "rich", "yaml"}
UNUSED_PARTS = {
    "google.protobuf.text_format", "shutil", "ssl", "subprocess", "traceback", "typer.completion", "urllib.parse",
    "encodings.idna", "logging", "rocinante.client.types", "rocinante.formats.datacenter_links",
    "ipaddress", "rocinante.net.authority", "rocinante.net.request_headers", "rocinante.net.server_events", "signal",
}  # fmt: skip
COUNTING_PROGRAM = f"""
import sys

sys.addaudithook(lambda event, args: event == "open" and str(args[0]).endswith(".yaml") and print("opened-yaml"))
{PROGRAM}
"""


@pytest.fixture(scope="module")
def command(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield [sys.executable, "-c", PROGRAM, "-c", cluster.endpoint(1)]


@pytest.mark.parametrize("arguments", ["kv put a b", "kv get a -o json", "status -o json", "backend list -o json"])
def test_short_command_avoids_slow_imports(command, arguments):
    modules = set(subprocess.check_output([*command, *arguments.split()], text=True).split())
    assert "ngh2" in modules
    assert not modules & (SLOW_LIBRARIES | UNUSED_PARTS)


@pytest.fixture(scope="module")
def secure_command(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("secure"), 1) as cluster:
        install_secret(cluster, create_secret())
        cluster.start()
        cluster.wait_leader()
        yield [sys.executable, "-c", COUNTING_PROGRAM, "--config", str(cluster.config)]


@pytest.mark.parametrize("arguments", ["kv put a b", "status"])
def test_short_command_with_yaml_and_secret_does_no_needless_work(secure_command, arguments):
    words = subprocess.check_output([*secure_command, *arguments.split()], text=True).split()
    assert words.count("opened-yaml") == 1
    assert set(words) & (SLOW_LIBRARIES | UNUSED_PARTS | {"json"}) == {"ssl", "yaml"}


@pytest.mark.parametrize(("redirection", "status"), [("", 3), (">&-", 3)])
def test_short_command_keeps_its_exit_status(redirection, status):
    with refused_endpoint() as endpoint:
        script = f'"$0" -m rocinante -c {endpoint} status {redirection}'
        assert subprocess.run(["sh", "-c", script, sys.executable], capture_output=True).returncode == status


def test_short_command_runs_exit_handlers_and_flushes_their_output():
    program = (
        "import atexit, rocinante.__main__ as entry\n"
        "entry.run_command = lambda: (atexit.register(print, 'finished', end=''), exit(4))\n"
        "entry.main()"
    )
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (result.returncode, result.stdout) == (4, "finished")


@pytest.mark.parametrize("package", ["rocinante.client", "rocinante.client.aio"])
def test_client_of_keys_does_not_load_numpy(command, package):
    program = f"""
import asyncio, inspect, sys
from {package} import Client

async def call(result):
    return await result if inspect.isawaitable(result) else result

async def main():
    client = Client(sys.argv[1])
    await call(client.kv.put("a", "b"))
    mirror = await call(client.kv.mirror("a"))
    await call(mirror.wait(await call(client.kv.txn().commit())))
    await call(client.cluster.status())
    print("numpy" in sys.modules)
    await call(client.flows.count())
    print("numpy" in sys.modules)
    await call(client.close())

asyncio.run(main())
"""
    assert subprocess.check_output([sys.executable, "-c", program, command[-1]], text=True).split() == ["False", "True"]


def test_affinity_agent_avoids_slow_imports(command, tmp_path):
    (tmp_path / "services.yaml").write_text("services: {web: {check: false, backends: ['127.0.0.1:1']}}")
    options = ["--services=services.yaml", "--control=control", f"--listen={tmp_path}/http", "--wait=5"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen([*command, "agent", "affinity", *options], cwd=tmp_path, **pipes) as agent:
        title = agent.stderr.readline()
        agent.terminate()
        modules = set(agent.communicate()[0].split())
    assert "serving the sessions of web" in title
    assert "uvloop" in modules
    assert not modules & {"grpc", "httpx", "pydantic", "rich"}
