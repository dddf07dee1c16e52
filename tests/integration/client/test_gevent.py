"""Tests that client calls do not block other greenlets in a gevent process, such as a web server worker."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.client.servers import InProcessCluster

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
CONCURRENT_PROGRAM = """
from gevent import monkey
monkey.patch_all()
import gevent.event, sys
from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple

def read():
    began.set()
    for event in client.kv.watch("news"):
        return event.item.value

flow = FlowTuple.from_text("tcp", "192.0.2.1:1000", "198.51.100.7:443")
began = gevent.event.Event()
with Client(sys.argv[1]) as client, client.flows.mirror() as mirror:
    reader = gevent.spawn(read)
    began.wait()
    while not reader.ready():  # the watch may start after a write, so keep writing until it sees one
        client.kv.put("news", "x")
        gevent.sleep(0.01)
    assert reader.get() == b"x"
    with client.flows.writer() as writer:
        writer.put(FlowRecord(flow))
        mirror.wait(writer.flush())
    assert mirror.get(flow)
    client.flows.put(FlowRecord(flow), until="all")
print("done")
"""

PRELOADED_PROGRAM = """
from gevent import monkey
monkey.patch_all()
import os, sys
from rocinante.client import Client

client = Client(sys.argv[1])
mirror = client.kv.mirror()

def work(name):
    for number in range(5):
        mirror.wait(client.kv.put(name, str(number)))
        assert mirror.get(name).value == str(number).encode()

children = []
for name in "abc":
    if not (child := os.fork()):
        work(name)
        os._exit(0)
    children.append(child)
work("parent")
assert [os.waitpid(child, 0)[1] for child in children] == [0] * 3
client.close()
print("done")
"""

PATCHED_AFTER_FORK_PROGRAM = """
import os, sys
import gevent
from gevent import monkey
from rocinante.client import Client
from rocinante.flows import FlowRecord, FlowTuple

client = Client(sys.argv[1])
mirror, writer = client.kv.mirror(), client.flows.writer()
flow = FlowTuple.from_text("tcp", "192.0.2.1:1000", "198.51.100.7:443")
writer.put(FlowRecord(flow), until="committed")

def work(name):
    writer.put(FlowRecord(flow), until="committed")
    client.kv.put(name, "1")
    assert mirror.get(name).value == b"1"

if not (child := os.fork()):
    monkey.patch_all()  # like a gunicorn worker
    gevent.joinall([gevent.spawn(work, name) for name in "abcdef"], raise_error=True)
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
print("done", flush=True)
os._exit(0)
"""


@pytest.mark.parametrize(
    "program",
    [CONCURRENT_PROGRAM, PRELOADED_PROGRAM, PATCHED_AFTER_FORK_PROGRAM],
    ids=["concurrent", "forked", "patched after fork"],
)
def test_client_works_under_gevent(three_nodes: InProcessCluster, tmp_path: Path, program: str) -> None:
    script = tmp_path / "program.py"
    script.write_text(program)
    command = [sys.executable, str(script), three_nodes.endpoints[0]]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=120)
    assert (result.returncode, result.stdout) == (0, "done\n"), result.stderr
