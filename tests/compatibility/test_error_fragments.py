"""Pins the message texts that released clients, agents, the web UI and the Ansible roles match on.

The literals are duplicated on purpose. If a test fails, restore the text in the product instead of updating the
test."""

import re
from pathlib import Path

import pytest

from rocinante import error_fragments
from rocinante.client.key_types import reduce_page_size
from rocinante.client.rest_transport import classify_error_response
from rocinante.client.retry import RetryAction, classify_node_error
from rocinante.client.transport import classify_grpc_status
from rocinante.config import ClusterConfig, NodeConfig
from rocinante.error_fragments import Alarm
from rocinante.errors import Code, FailedPrecondition, OutcomeUnknown, ResourceExhausted, Unavailable
from rocinante.net.messages import GrpcCallError, MessageReader
from rocinante.net.server import TLS_REQUIRED_MESSAGE
from rocinante.server.api.grpc.etcd.service import LEADER_FAILED, translate_write_error
from rocinante.server.auth.policy import (
    BY_CERTIFICATE,
    BY_TOKEN,
    NO_TOKEN,
    UNKNOWN_TOKEN,
    AccessFileEntry,
    AccessPolicy,
)
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.monitoring.alert_catalog import alert_from_alarm
from rocinante.server.node.consensus.recovery import CatchUpMarker
from rocinante.server.node.requests.admission import AdmissionControl
from rocinante.state.kv.errors import response_too_large
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.format import MAGIC, SnapshotError
from rocinante.state.stick_tables import constants as stick_constants
from rocinante.stick_tables import StickEntry
from tests.support.tools import ROOT
from tests.unit.state.stick_helpers import TABLES, new_driver, put

CONFIG = ClusterConfig("test", (NodeConfig("node1", "127.0.0.1", 35001, 8001),))

FRAGMENTS = {
    "NOT_READY": "not ready",
    "NO_LEADER": "no leader",
    "ETCD_TIMED_OUT": "etcdserver: request timed out",
    "NO_SUCH_PATH": "there is nothing at ",
    "FLOW_QUOTA": "the flow table is full",
    "STICK_QUOTA": ("table:", "batch:"),
    "MESSAGE_TOO_LARGE": "larger than max",
    "ASKS_FOR_PAGES": "page through",
    "CACERT_OPTION": "--cacert",
    "ACCESS_EXPIRED": "expired",
    "ALREADY_VOTER": "is a voter already",
    "STARTING": "starting",
    "GRPC_DISABLED": "gRPC is switched off",
    "REMOVED": "removed from the cluster",
    "NODE_STARTING": "starting: replaying the log",
    "NODE_STOPPING": "the node is stopping",
    "NODE_DISABLED": "gRPC is switched off",
    "NODE_REMOVED": "the node was removed from the cluster",
    "ALARM_OVER": "over: ",
}

ALARM_KINDS = {
    "the disk has stalled": "disk-stalled",
    "the node has stalled": "stalled",
    "the node cannot serve requests": "not-serving",
    "the disk is nearly full": "disk-full",
    "the committed log conflicts": "log-conflict",
    "no snapshot can be written": "no-snapshot",
    "no room for more keys": "keys-full",
    "a client has activated etcd's alarm": "etcd-alarm",
    "no room for more flows": "flows-full",
    "no room for more stick tables' entries": "sticks-full",
    "little room for more keys": "keys-nearly-full",
    "little room for more flows": "flows-nearly-full",
    "little room for more stick tables' entries": "sticks-nearly-full",
    "no room for more connections": "connections-full",
    "the clock of this host is": "clock-off",
    "the cluster's time is ahead": "time-ahead",
    "the cluster's time is behind": "time-behind",
    "started without data": "catching-up",
    "the configuration on the disk": "configuration-refused",
    "the access files on the disk": "access-refused",
    "the audit log on the disk": "audit-refused",
    "new certificates are not taken": "certificate-refused",
    "other nodes do not believe this one": "certificate-disbelieved",
    "the certificate has ended": "certificate-ended",
    "the authority has ended": "authority-ended",
    "the certificate ends in": "certificate-ends",
    "the authority ends in": "authority-ends",
}

ETCD_ERRORS = {
    "election: no leader",
    "election: not leader",
    "etcdserver: authentication failed, invalid user ID or password",
    "etcdserver: authentication is not enabled",
    "etcdserver: corrupt cluster",
    "etcdserver: duplicate key given in txn request",
    "etcdserver: invalid auth management",
    "etcdserver: invalid auth token",
    "etcdserver: invalid sort option",
    "etcdserver: key is not provided",
    "etcdserver: key not found",
    "etcdserver: lease already exists",
    "etcdserver: lease is provided",
    "etcdserver: member not found",
    "etcdserver: mvcc: database space exceeded",
    "etcdserver: mvcc: required revision has been compacted",
    "etcdserver: mvcc: required revision is a future revision",
    "etcdserver: no leader",
    "etcdserver: permission denied",
    "etcdserver: permission is not granted to the role",
    "etcdserver: permission not given",
    "etcdserver: request is too large",
    "etcdserver: request timed out",
    "etcdserver: requested lease not found",
    "etcdserver: revision of auth store is old",
    "etcdserver: role is not granted to the user",
    "etcdserver: role name already exists",
    "etcdserver: role name is empty",
    "etcdserver: role name not found",
    "etcdserver: root user does not exist",
    "etcdserver: root user does not have root role",
    "etcdserver: too large lease TTL",
    "etcdserver: too many operations in txn request",
    "etcdserver: user name already exists",
    "etcdserver: user name is empty",
    "etcdserver: user name not found",
    "etcdserver: value is provided",
    "mutex: session is expired",
    "mvcc: duplicate watch ID provided on the WatchStream",
    "mvcc: watcher range is empty",
}
"""etcd's clients identify these errors by their full text."""


def test_error_message_substring_constants_are_unchanged() -> None:
    assert {
        name: value for name, value in vars(error_fragments).items() if name.isupper() and name[0] != "_"
    } == FRAGMENTS


def test_alarm_prefixes_are_unchanged() -> None:
    assert set(Alarm) == set(ALARM_KINDS)
    for prefix, kind in ALARM_KINDS.items():
        message = Alarm(prefix).describe(": details")
        assert message == f"{prefix}: details"
        assert alert_from_alarm("node1", message).kind == kind
        assert alert_from_alarm("node1", str(message)).kind == "alarm", "the text alone decides nothing"


def test_etcd_errors_are_unchanged() -> None:
    literal = re.compile(r'"((?:etcdserver|mvcc|mutex|election): [^"]+)"')
    source_errors = {text for path in (ROOT / "rocinante").rglob("*.py") for text in literal.findall(path.read_text())}
    assert source_errors >= ETCD_ERRORS
    assert LEADER_FAILED == "etcdserver: request timed out, possibly due to previous leader failure"


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("ansible/roles/backup/templates/report.j2", "this software reads"),
        ("ansible/roles/gate/vars/main.yml", "the certificate ends"),
        ("ansible/roles/gate/tasks/main.yml", "is not healthy after"),
        ("ansible/roles/roll/vars/main.yml", "is not healthy after"),
        ("ansible/roles/gateway/templates/keepalived.conf.j2", "# Of the role gateway.\n"),
        ("ansible/plugins/module_utils/balancers/ownership.py", r"Of the role gateway\."),
        ("www/js/login.js", '"ACCESS_EXPIRED"'),
        ("www/js/session.js", '"not asked"'),
    ],
)
def test_ansible_roles_and_web_ui_contain_expected_error_substrings(path: str, text: str) -> None:
    assert text in (ROOT / path).read_text()


def test_not_ready_error_is_classified_as_definite_failure() -> None:
    with pytest.raises(Unavailable, match=r"^not ready") as caught:
        AdmissionControl(CONFIG).admit()
    assert not classify_grpc_status("UNAVAILABLE", caught.value.message, (), "Put").outcome_unknown
    assert not classify_grpc_status("UNAVAILABLE", "no leader for 3 s", (), "Put").outcome_unknown
    assert classify_grpc_status("UNAVAILABLE", "any other text", (), "Put").outcome_unknown


def test_not_ready_reasons_contain_stable_substrings() -> None:
    admission = AdmissionControl(CONFIG)
    assert admission.rejection_reason.startswith("starting")
    admission.replayed.set()
    admission.enabled = False
    assert admission.rejection_reason == "gRPC is switched off"
    admission.removed = True
    assert "removed from the cluster" in admission.rejection_reason


def test_sessionless_write_timeout_has_unknown_outcome() -> None:
    error = translate_write_error((), OutcomeUnknown("timeout"))
    assert error.message == "etcdserver: request timed out"
    assert classify_grpc_status(error.code, error.message, (("rocinante-leader", ""),), "Put").outcome_unknown


def test_unknown_route_differs_from_missing_key() -> None:
    body = b'{"error": {"code": "NOT_FOUND", "message": "there is nothing at /v1/new"}}'
    assert isinstance(classify_error_response(404, body).error, FailedPrecondition)


@pytest.mark.parametrize(
    ("bound", "message"),
    [
        ("TABLES_MAX", "table: there are 0 stick tables already"),
        ("ENTRIES_MAX", "batch: the stick tables hold at most 0 entries"),
        ("OUTSIDE_BYTES_MAX", "batch: long data takes at most 0 bytes"),
    ],
)
def test_stick_quota_errors_are_unchanged(bound: str, message: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The full text is pinned, because client sessions store it in the replicated state."""
    monkeypatch.setattr(stick_constants, bound, 0)
    with pytest.raises(ResourceExhausted) as caught:
        put(new_driver(), TABLES[0], StickEntry(b"\0\0\0\1", b""))
    assert caught.value.message == message
    assert message.startswith(error_fragments.STICK_QUOTA)


def test_oversized_response_triggers_pagination() -> None:
    error = response_too_large()
    assert "page through" in error.message
    assert classify_node_error(error.code, error.message).action is RetryAction.STOP
    assert reduce_page_size(100, error) < 100


def test_oversized_message_is_not_retried() -> None:
    with pytest.raises(GrpcCallError, match="larger than max") as caught:
        MessageReader(100).feed(b"\0" + (101).to_bytes(4, "big"))
    assert classify_node_error(Code.RESOURCE_EXHAUSTED, str(caught.value)).action is RetryAction.STOP


def test_only_matching_auth_errors_mention_expiry_or_cacert() -> None:
    policy = AccessPolicy(callers=[AccessFileEntry("app", certificates=("app",), expires_s=1.0, expires="1970-01-01")])
    assert "expired" in policy.authenticate("", ["app"]).auth_failure
    assert "--cacert" in TLS_REQUIRED_MESSAGE
    for message in (NO_TOKEN, UNKNOWN_TOKEN):
        assert "expired" not in message
        assert "--cacert" not in message


def test_login_methods_are_unchanged() -> None:
    assert (BY_TOKEN, BY_CERTIFICATE, UNRESTRICTED_PRINCIPAL.auth_method) == ("token", "certificate", "not asked")


def test_unsupported_snapshot_version_is_recognizable() -> None:
    with pytest.raises(SnapshotError, match="this software reads"):
        StateMachine().restore([MAGIC + b"\xff\xff" + bytes(64)])


def test_recovery_marker_format_is_unchanged(tmp_path: Path) -> None:
    path = tmp_path / "marker"
    CatchUpMarker(path).write((7, 3))
    assert "begun from 7 of term 3" in path.read_text().splitlines()
    assert CatchUpMarker(path).read_initial_snapshot_meta() == (7, 3)
