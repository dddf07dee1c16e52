"""Tests that a node grants only what a majority of the voters grants, and which node the status calls outdated."""

from dataclasses import replace

import pytest

from rocinante.config import ClusterConfig, NodeConfig, TimerOptions
from rocinante.config.model import LogLevel, LogOptions
from rocinante.net.tokens import TokenSet
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, hash_token
from rocinante.server.auth.policy_store import PolicyStore
from rocinante.server.node.config_differences import find_config_problems
from rocinante.server.node.config_reports import ConfigReports, encode_report

NODE, OLD_NODE, APP, NEW_APP = (f"roc_{name}_0123456789abcdef" for name in ("node", "old", "app", "new"))
SECRET = TokenSet(NODE, (NODE,), anonymous=False)
CONFIG = ClusterConfig("shop", tuple(NodeConfig(f"node{n}", "127.0.0.1", 7400 + n, 8000 + n) for n in (1, 2, 3)))


def app(*may, tokens=(APP,), **fields):
    permissions = tuple(map(parse_permission, may or ["keys: write /app/"]))
    return [AccessFileEntry("app", tuple(map(hash_token, tokens)), permissions=permissions, **fields)]


def report(callers=(), tokens=SECRET, config=CONFIG, authorities=()):
    return encode_report(config, PolicyStore(tokens, callers).grants, authorities, is_supervised=False)


class Node:
    """Node 1 of the voters 1 to 3."""

    def __init__(self, callers=(), tokens=SECRET):
        self.store = PolicyStore(tokens, callers)
        self.revocations = 0
        self.store.on_revoked = self._count
        self.reports = ConfigReports(report(callers, tokens))
        self.reports.on_change = lambda: self.store.set_voter_grants(self.reports.collect_grants(1, {1, 2, 3}))

    def _count(self):
        self.revocations += 1

    def connect(self, peer, message):
        self.reports.record(peer, message)
        self.reports.count_stream(peer, 1)

    def may(self, token=APP):
        return self.store.policy.authenticate(token).permission_labels


@pytest.mark.parametrize(
    ("own", "others", "expected"),
    [
        (app(), [(), ()], []),
        (app(), [()], []),
        (app(), [(), app()], ["keys: write /app/"]),
        (app(), [], ["keys: write /app/"]),
        ((), [app(), app()], []),
        (app(), [app("keys: read /app/")] * 2, ["keys: read /app/"]),
        (app("keys: write /", "metrics"), [app(), app()], ["keys: write /app/"]),
        (app("keys: read /app/"), [app(), app()], ["keys: read /app/"]),
        (app(), [app(expires_s=1.0)] * 2, []),
        (app(), [app(expires_s=1.0), app()], ["keys: write /app/"]),
    ],
    ids=[
        "revoked", "revoked, and one voter is down", "revoked on a minority", "cut off", "missing here", "narrowed",
        "widened here", "narrowed here", "expired", "expired on a minority",
    ],
)  # fmt: skip
def test_caller_has_what_its_node_and_a_majority_grant(own, others, expected):
    node = Node(own)
    for peer, callers in enumerate(others, 2):
        node.connect(peer, report(callers))
    assert node.may() == expected


def test_rotation_one_node_at_a_time_interrupts_no_caller():
    node = Node(app(tokens=(APP, NEW_APP)))
    node.connect(2, report(app()))
    node.connect(3, report(app()))
    assert (node.may(APP), node.may(NEW_APP)) == (["keys: write /app/"], [])
    for peer in 2, 3:
        node.reports.record(peer, report(app(tokens=(APP, NEW_APP))))
    for peer in 2, 3:
        assert node.may(APP) == node.may(NEW_APP) == ["keys: write /app/"]
        node.reports.record(peer, report(app(tokens=(NEW_APP,))))
    assert (node.may(APP), node.may(NEW_APP)) == ([], ["keys: write /app/"])


def test_revocation_by_the_others_closes_the_streams_once():
    node = Node(app())
    node.connect(2, report(app()))
    node.connect(3, report())
    assert node.revocations == 0
    for _ in range(2):
        node.reports.record(2, report())
    assert node.revocations == 1


def test_disconnected_voter_still_grants_but_no_longer_denies():
    node = Node(app())
    node.connect(2, report(app()))
    node.connect(3, report())
    node.reports.count_stream(2, -1)
    assert node.may()
    node.reports.record(2, report())
    assert not node.may()
    node.reports.count_stream(3, -1)
    assert node.may(), "a node that is cut off serves stale reads"


def test_learner_has_no_vote_and_previous_release_grants():
    node = Node(app())
    node.connect(4, report())
    assert node.may()
    node.connect(2, report())
    assert not node.may()
    node.connect(3, pb.ConfigReport())
    assert node.may()


def test_node_tokens_and_anonymous_access_are_outvoted_but_not_the_presented_token():
    node = Node(tokens=TokenSet(NODE, (NODE, OLD_NODE), anonymous=True))
    for peer in 2, 3:
        node.connect(peer, report(tokens=TokenSet(NEW_APP, (NEW_APP,), anonymous=False)))
    assert [node.may(token) for token in (NODE, OLD_NODE, "")] == [["admin"], [], []]


def test_open_voters_grant_every_token():
    node = Node(app())
    for peer in 2, 3:
        node.connect(peer, report(tokens=TokenSet()))
    assert node.may() == ["keys: write /app/"]


def test_only_a_peer_with_other_files_gets_the_whole_report():
    node = Node(app())
    node.connect(2, report(app()))
    node.connect(3, report())
    assert not node.reports.encode_for(2).grants
    assert node.reports.encode_for(3).grants
    assert not any(text.encode() in node.reports.message.SerializeToString() for text in (NODE, APP, hash_token(APP)))


def list_problems(name, *messages):
    reports = {f"node{number}": ConfigReports(message).own for number, message in enumerate(messages, 1)}
    voters = {node.id: node.name for node in CONFIG.controllers}
    return {problem.code: str(problem) for problem in find_config_problems(name, reports, voters)}


@pytest.mark.parametrize(
    ("outdated", "code", "text"),
    [
        (report(app()), "access-differs", "from that of node2, node3: only it lists app"),
        (report(tokens=TokenSet(NODE, (NODE, OLD_NODE), anonymous=False)), "secret-differs", "in its tokens"),
        (report(authorities=[b"old"]), "secret-differs", "in the order of its entries"),
        (report(config=replace(CONFIG, timers=TimerOptions(election_ms=3_000))), "yaml-differs", "timers.electionMs"),
        (report(config=replace(CONFIG, controllers=CONFIG.controllers[:2])), "controllers-outdated", "voter node3"),
    ],
    ids=["callers", "tokens", "CA", "option", "controllers"],
)
def test_only_the_outdated_node_reports_what_differs(outdated, code, text):
    problems = list_problems("node1", outdated, report(), report())
    assert problems.keys() == {code}
    assert problems[code].endswith(text)
    assert list_problems("node2", outdated, report(), report()) == {}


def test_options_of_one_host_may_differ():
    assert not list_problems(
        "node1", report(config=replace(CONFIG, log=LogOptions(LogLevel.DEBUG))), report(), report()
    )
