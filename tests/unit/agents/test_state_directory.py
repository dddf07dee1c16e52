"""Tests how several agents of one systemd unit share its state directory."""

import pytest

from rocinante.agents.state_directory import claim_state_directory


@pytest.fixture(autouse=True)
def inherit_directory(monkeypatch, tmp_path):
    monkeypatch.setenv("STATE_DIRECTORY", f"{tmp_path}:/nonexistent")


def claim(address):
    return claim_state_directory(None, [address])


def test_agents_keep_their_directories_when_they_restart_in_another_order(tmp_path):
    with claim("a") as first, claim("b") as second, claim("c") as third:
        assert first == tmp_path
        assert len({first, second, third}) == 3
        second.mkdir()
    with claim("b") as second_again, claim("a") as first_again:
        assert (first_again, second_again) == (first, second)


def test_single_agent_keeps_the_directory_when_its_address_changes(tmp_path):
    for address in "ab":
        with claim(address) as directory:
            assert directory == tmp_path


def test_agent_that_is_started_twice_gets_no_empty_directory(tmp_path):
    with claim("a"), claim("a") as directory:
        assert directory == tmp_path


def test_configured_directory_is_never_replaced(tmp_path):
    with claim("a"), claim_state_directory(tmp_path, ["b"]) as directory:
        assert directory == tmp_path
