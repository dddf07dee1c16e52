"""Tests which entries a gateway recreates from stray segments. The time is virtual."""

from dataclasses import replace

import pytest

from rocinante.agents.conntrack.layout import SEEN_REPLY
from rocinante.agents.gateway.buckets import BUCKETS, assign_buckets, rank_backends
from rocinante.agents.gateway.client_hash import find_bucket
from rocinante.agents.gateway.lost_connections import GUESSES_PER_ROUND_MAX, ConnectionRecovery
from rocinante.flows import Backend
from tests.support.gateway_plans import FakeGateway, parse_backend, plan_service

CLIENT, FRONTEND, OTHER_FRONTEND = map(parse_backend, ("203.0.113.5:4000", "192.0.2.1:80", "192.0.2.2:80"))
TARGETS = {f"10.0.0.{number}:8000": number for number in (1, 2, 3)}
DRAINED, DISABLED = map(parse_backend, ("10.0.0.8:8000", "10.0.0.9:8000"))
SERVICE = plan_service("tcp", [str(FRONTEND)], TARGETS, kept=[str(DRAINED)], ending=[str(DISABLED)], extra_ports=(81,))
HASHED = assign_buckets(SERVICE.targets)[find_bucket(CLIENT, SERVICE.config.balance)]


class Host:
    """A recovery with a fake conntrack table."""

    def __init__(self, service=SERVICE):
        self.plan = {"db": service}
        self.gateway = FakeGateway()
        self.recovery = ConnectionRecovery(self.gateway, self)
        self.entries = {}
        self.now_s = 0

    def look_up(self, entries):
        return {index: self.entries[item[:4]] for index, item in enumerate(entries) if item[:4] in self.entries}

    def change_entries(self, deleted, created):
        for entry in deleted:
            del self.entries[entry[:4]]
        for entry in created:
            self.entries.setdefault(entry[:4], entry)

    def update_entries(self, **fields):
        self.entries = {key: entry._replace(**fields) for key, entry in self.entries.items()}

    def run(self, *segments, rounds=1):
        """Returns the backends of all entries after these sources and destinations were sampled."""
        samples = [a.address + b.address + a.port.to_bytes(2) + b.port.to_bytes(2) + bytes(8) for a, b in segments]
        for _ in range(rounds):
            self.now_s += 1
            self.recovery.run_round(self.plan, samples, self.now_s)
        return [Backend(entry.reply_source, entry.reply_source_port) for entry in self.entries.values()]


def test_ranking_begins_with_the_owner_of_the_bucket_and_continues_with_its_heir():
    weights = SERVICE.targets
    heirs = {owner: assign_buckets({key: weights[key] for key in weights if key != owner}) for owner in weights}
    owners = assign_buckets(weights)
    for bucket in range(0, BUCKETS, 17):
        assert rank_backends(weights, bucket)[:2] == [owners[bucket], heirs[owners[bucket]][bucket]]


def test_each_refusal_leads_to_another_backend_but_never_to_a_disabled_one():
    host, tried = Host(), []
    for _ in range(5):
        tried += host.run((CLIENT, FRONTEND), rounds=3)
        host.entries.clear()
    assert tried[0] == tried[4] == HASHED
    assert set(tried) == {*SERVICE.targets, DRAINED}


def test_guess_for_an_extra_port_keeps_the_port():
    assert Host().run((CLIENT, FRONTEND._replace(port=81))) == [HASHED._replace(port=81)]


@pytest.mark.parametrize(
    ("fields", "is_replaced"),
    [({"packets_original": 1}, False), ({"packets_original": 2}, True), ({"packets_original": 2, "status": 2}, False)],
    ids=["one segment", "silence", "response"],
)
def test_guess_is_replaced_if_its_backend_stays_silent(fields, is_replaced):
    host = Host()
    host.run((CLIENT, FRONTEND))
    host.update_entries(**fields)
    assert (host.run((CLIENT, FRONTEND)) != [HASHED]) == is_replaced


def test_only_an_unanswered_entry_of_its_own_is_a_guess():
    host = Host()
    host.run((CLIENT, FRONTEND))
    (entry,) = host.entries.values()
    assert host.recovery.is_guess(entry)
    assert not host.recovery.is_guess(entry._replace(status=SEEN_REPLY))
    assert not host.recovery.is_guess(entry._replace(source_port=1))
    host.run(rounds=500)
    assert not host.recovery.is_guess(entry)


def test_segment_of_a_backend_counts_only_if_its_sample_stays_and_then_overrules_a_guess():
    host = Host()
    assert host.run((CLIENT, FRONTEND), (DRAINED, CLIENT)) == [HASHED]
    assert host.run((CLIENT, FRONTEND), (DRAINED, CLIENT)) == [DRAINED]


def test_backend_with_two_frontends_waits_for_a_segment_of_its_client():
    host = Host(replace(SERVICE, config=replace(SERVICE.config, listen=(FRONTEND, OTHER_FRONTEND))))
    assert host.run((DRAINED, CLIENT), rounds=2) == []
    assert host.run((DRAINED, CLIENT), (CLIENT, OTHER_FRONTEND), rounds=2) == [DRAINED]
    assert [entry.destination for entry in host.entries.values()] == [OTHER_FRONTEND.address]


@pytest.mark.parametrize("segment", [(CLIENT, FRONTEND), (DRAINED, CLIENT)], ids=["client", "backend"])
@pytest.mark.parametrize("state", [{"is_taking_over": True}, {"is_active": False}, {"cut_ports": (CLIENT.port,)}])
def test_nothing_is_recreated_during_a_takeover_on_a_standby_or_after_a_cut(segment, state):
    host = Host()
    vars(host.gateway).update(state)
    assert host.run(segment, rounds=2) == []


def test_disabled_backend_does_not_get_its_connection_back():
    assert Host().run((DISABLED, CLIENT), rounds=2) == []


def test_flood_of_strays_creates_a_limited_number_of_entries_in_each_round():
    segments = [(CLIENT._replace(port=port), FRONTEND) for port in range(1, 3 * GUESSES_PER_ROUND_MAX)]
    assert len(Host().run(*segments, rounds=2)) == 2 * GUESSES_PER_ROUND_MAX
