"""Tests when an agent's new client uses the members that an earlier one has discovered."""

import json

import pytest

from rocinante.agents.saved_members import SavedMembers
from rocinante.client import Client

SEEDS = ("127.0.0.1:1", "127.0.0.1:2")
MEMBERS = ("127.0.0.1:3", "127.0.0.1:4")


@pytest.fixture
def path(tmp_path):
    with Client(SEEDS) as client:
        client._connection.router.set_discovered_endpoints(MEMBERS)
        SavedMembers(tmp_path / "members.json").save(client)
    return tmp_path / "members.json"


def list_endpoints_after_failures(path, seeds, failed, *, reported=()):
    with Client(seeds) as client:
        members = SavedMembers(path)
        members.restore(client)
        if reported:
            client._connection.router.set_discovered_endpoints(reported)
        for endpoint in failed:
            client._connection.router.record_failure(endpoint)
        members.save(client)
        return client.endpoints


def test_saved_members_are_used_only_after_all_configured_nodes_have_failed(path):
    assert list_endpoints_after_failures(path, SEEDS, SEEDS[:1]) == SEEDS
    assert list_endpoints_after_failures(path, SEEDS, SEEDS) == (*SEEDS, *MEMBERS)


def test_saved_members_are_ignored_after_a_change_of_the_configuration(path):
    assert list_endpoints_after_failures(path, SEEDS[:1], SEEDS[:1]) == SEEDS[:1]


def test_saved_members_are_ignored_once_a_node_has_reported_the_members(path):
    assert list_endpoints_after_failures(path, SEEDS, SEEDS, reported=SEEDS) == SEEDS


@pytest.mark.parametrize("members", [None, 7, "", "no port", [1]])
def test_damaged_file_is_ignored(path, members):
    path.write_text(json.dumps({"configured": SEEDS, "members": members}))
    assert list_endpoints_after_failures(path, SEEDS, SEEDS) == SEEDS
