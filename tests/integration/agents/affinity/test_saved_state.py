"""Tests restarts of the agent with its state directory."""

import os
import shutil
import signal

import pytest

from rocinante.agents.errors import AgentError
from rocinante.agents.services import saved_state
from rocinante.agents.services.saved_state import ServiceState, StateDatabase
from rocinante.client.affinity.stored import parse_stored
from rocinante.flows import FlowRecord, encode_batch, iter_pairs, session_flow, validate_batch
from tests.integration.agents.affinity.harness import learn, route, web_service
from tests.support.polling import wait_until
from tests.support.ports import refused_endpoint

NODE = ["127.0.0.1:1"]


@pytest.mark.slow
@pytest.mark.parametrize("is_learned", [False, True])
def test_restart_and_crash_during_outage_lose_nothing(site, cluster, client, is_learned):
    apps = site.start_apps(3)
    other = site.start_agent(client.endpoints, web_service(apps))
    sessions = learn(other, "other", apps)
    services = web_service(apps[:2], learned=is_learned)
    agent = site.start_agent(client.endpoints, services, "--timeout=0.5", "--wait=2", is_managed=True)
    agent.wait_status(ready=True)
    sessions |= learn(agent, "own", apps)
    cluster.kill(1)
    try:
        released, _ = sessions.popitem()
        agent.call("release", released)
        for prefix, stop in (("before-stop", agent.stop), ("before-kill", agent.kill)):
            sessions |= learn(agent, prefix, apps)
            stop()
            agent.start()
            assert agent.call("lookup", released).status != 200
            assert route(agent, sessions) == sessions
    finally:
        cluster.start()
    agent.wait_status(ready=True, waiting=0)
    wait_until(lambda: other.backends([*sessions, released], "lookup") == sessions | {released: None})


@pytest.mark.slow
@pytest.mark.parametrize("mirror", [True, False])
def test_agent_that_was_down_during_wipe_writes_its_sessions_back(site, cluster, client, mirror):
    apps = site.start_apps(3)
    agent = site.start_agent(client.endpoints, web_service(apps, learned=True, mirror=mirror), is_managed=True)
    sessions = learn(agent, "own", apps)
    agent.wait_status(ready=True, waiting=0)
    agent.kill()
    cluster.kill(1)
    cluster.wipe(1)
    cluster.start()
    cluster.wait_leader()
    agent.start()
    other = site.start_agent(client.endpoints, web_service(apps))
    wait_until(lambda: other.backends(sessions, "lookup") == sessions)
    assert route(agent, sessions) == sessions


@pytest.mark.slow
@pytest.mark.parametrize("mirror", [True, False])
def test_outdated_state_does_not_override_the_cluster(site, cluster, client, mirror):
    old, new = apps = site.start_apps(2)
    services = web_service(apps, learned=True, mirror=mirror)
    agent = site.start_agent(client.endpoints, services, "--timeout=2", is_managed=True)
    released = learn(agent, "released", [old])
    learn(agent, "stored", [old])
    cluster.kill(1)
    learn(agent, "unconfirmed", [old])
    agent.kill()
    cluster.start()
    other = site.start_agent(client.endpoints, web_service(apps))
    sessions = learn(other, "stored", [new]) | learn(other, "unconfirmed", [new]) | other.backends(released, "release")
    agent.start()
    agent.wait_status(ready=True, waiting=0)
    route(agent, released)
    assert agent.backends(sessions, "lookup") == other.backends(sessions, "lookup") == sessions


@pytest.mark.slow
def test_reload_sends_unconfirmed_writes_through_the_new_connection(site, cluster, client, tmp_path):
    config = tmp_path / "rocinante.yaml"
    _, port = site.enter_context(refused_endpoint()).split(":")
    config.write_text(cluster.config.read_text().replace(str(cluster.nodes[1].grpc), port))
    apps = site.start_apps(3)
    agent = site.start_agent([], web_service(apps), f"--config={config}", "--wait=0", "--timeout=1", is_managed=True)
    sessions = learn(agent, "user", apps)
    config.write_text(cluster.config.read_text())
    os.kill(agent.process.pid, signal.SIGHUP)

    def are_stored():
        assert route(agent, sessions) == sessions
        entries = client.flows.get([session_flow("web", key) for key in sessions])
        return [entry and entry.record.backend for entry in entries] == list(sessions.values())

    wait_until(are_stored, poll_s=0.2)


@pytest.fixture
def database(tmp_path):
    database = StateDatabase()
    database.open(tmp_path, NODE)
    ServiceState(database, "web").save_write(b"key", b"important")
    yield database
    database.close()


def damage(directory):
    for path in (directory / "sessions").iterdir():
        path.write_bytes(path.read_bytes().replace(b"important", b"imPortant"))


@pytest.mark.parametrize("cause", ["checksum mismatch", "unreadable", "another cluster", "have format 1"])
def test_unusable_state_is_set_aside_with_the_cause(database, tmp_path, caplog, monkeypatch, cause):
    database.close()
    if cause == "checksum mismatch":
        damage(tmp_path)
    elif cause == "unreadable":
        shutil.rmtree(tmp_path / "sessions")
        (tmp_path / "sessions").write_text("notes")
    elif cause == "have format 1":
        monkeypatch.setattr(saved_state, "_FORMAT", 2)
    database.open(tmp_path, ["127.0.0.1:2"] if cause == "another cluster" else NODE)
    assert cause in caplog.text
    assert (ServiceState(database, "web").load_writes(), database.is_open) == ([], True)
    assert (tmp_path / "sessions.rejected").exists()


def test_damage_found_while_running_is_reported(database, tmp_path):
    database.close()
    database.open(tmp_path, [*NODE, "127.0.0.1:2"])  # moves the log into a table, and writes a new header
    database.close()
    damage(tmp_path)
    database.open(tmp_path, NODE)
    assert ServiceState(database, "web").load_writes() == []
    assert "no longer saved" in database.problem


def test_second_agent_cannot_share_the_directory(database, tmp_path):
    second = StateDatabase()
    with pytest.raises(AgentError, match="in use"):
        second.open(tmp_path, NODE)
    second.close()
    assert ServiceState(database, "web").load_writes() == [(b"key", b"important")]


def test_replacing_records_keeps_concurrent_changes_and_other_services(database):
    def make_record(number, port):
        (batch,) = encode_batch([FlowRecord(session_flow("web", str(number)), backend=f"10.0.0.5:{port}")])
        ((key, value),) = iter_pairs(batch, validate_batch(batch, records_max=1, bytes_max=len(batch)))
        return parse_stored("dc1", key, value)

    def load():
        yield from (make_record(number, 2) for number in range(300))
        state.save_records([(old[299].key, None), (old[599].key, make_record(599, 3))])

    state, other = ServiceState(database, "web"), ServiceState(database, "web2")
    old = [make_record(number, 1) for number in range(600)]
    assert other.replace_records(old[:1], lambda: False)
    assert state.replace_records(old, lambda: False)
    assert state.replace_records(load(), lambda: False)
    ports = [saved and saved.backend.port for saved in (state.find_record(record.key) for record in old)]
    assert ports == [2] * 299 + [None] * 300 + [3]
    state.delete()
    assert (state.find_record(old[0].key), other.find_record(old[0].key)) == (None, old[0])
