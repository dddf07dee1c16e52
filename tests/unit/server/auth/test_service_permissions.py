"""Tests the permissions that are limited to services, and the flows that they cover."""

from contextlib import nullcontext

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.backends.records import BalancerReport, encode_report
from rocinante.backends.votes import BackendEntry
from rocinante.errors import ConfigError, InvalidArgument, PermissionDenied
from rocinante.flows import Backend, FlowFilter, FlowRecord, format_address, service_address, session_flow
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.session import (
    SESSION_PORT,
    SESSION_ZONE,
    StatusKind,
    abbreviate_service,
    listing_flow,
    parse_service_key,
    status_flow,
)
from rocinante.formats.health import AGENT_KINDS
from rocinante.net.tokens import TokenSet
from rocinante.server.auth.access_file import read_caller_entries
from rocinante.server.auth.flow_access import check_batch, check_keys, restrict_filter
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry, AccessPolicy
from rocinante.server.auth.principal import Principal
from rocinante.server.auth.session_matcher import build_session_matcher
from rocinante.server.monitoring.alert_catalog import ALERT_DEFINITIONS
from rocinante.server.monitoring.balancers import BalancerRegistry
from rocinante.tables.flow_commands import encode_keys
from tests.support.balancers import make_report

BACKEND = Backend(bytes((10, 0, 0, 5)), 80)
SESSION = session_flow("web", "user")
LONG_NAME = "checkout-production-europe"
COLLIDING_NAMES = ("checkout-shard-01835", "checkout-shard-32928")
"""Their abbreviations are equal."""
STATUS_ADDRESS = format_address(status_flow("web", StatusKind.INTENT, "x").destination)


def make_caller(*permissions):
    return Principal("proxy", "token", tuple(map(parse_permission, permissions)))


WEB = make_caller("sessions: write web")


def write(caller, *records):
    check_batch(caller, encode_single_batch(records), is_local=True)


def refused(permission):
    return pytest.raises(PermissionDenied, match=f"`{permission}`") if permission else nullcontext()


@pytest.mark.parametrize("text", ["sessions: read", "sessions: write web", "backends: read a.B_c", "backends: write"])
def test_permission_text_round_trips(text):
    assert str(parse_permission(text)) == text


@pytest.mark.parametrize("scope", ["web shop", "web,shop", "web*", "*", "zone 7", "7up", 64 * "a"])
def test_permission_with_invalid_service_is_rejected(scope):
    with pytest.raises(ValueError, match="the name of one service"):
        parse_permission(f"sessions: write {scope}")


@pytest.mark.parametrize(
    ("granted", "other", "covers"),
    [
        ("flows: write", "backends: write web", True),
        ("flows: write zone 64999", "sessions: write", True),
        ("flows: write zone 7", "sessions: read web", False),
        ("flows: read", "sessions: write web", False),
        ("sessions: write", "sessions: write web", True),
        ("sessions: write", "flows: read zone 64999", False),
        ("sessions: write web", "sessions: read", False),
        ("sessions: write web", "sessions: write web2", False),
        ("sessions: read web", "backends: read web", True),
        ("sessions: read web", "sessions: write web", False),
        ("sessions: write web", "backends: write web", False),
        ("backends: write web", "sessions: read web", False),
        ("keys: write web", "sessions: read web", False),
    ],
)
def test_permission_covers_only_narrower_ones(granted, other, covers):
    assert parse_permission(granted).covers(parse_permission(other)) is covers


def test_narrowed_token_counts_as_revoked():
    def build(text):
        return AccessPolicy(TokenSet(anonymous=False), [AccessFileEntry("a", ("0",), (), (parse_permission(text),))])

    assert build("sessions: write web").revokes_access_from(build("flows: write"))
    assert build("sessions: write web").revokes_access_from(build("sessions: write web2"))
    assert not build("flows: write").revokes_access_from(build("sessions: write web"))


def test_access_file_rejects_names_with_same_abbreviation(tmp_path):
    def read(*names):
        lines = (
            f"- {{name: c{n}, certificate: c{n}, may: 'sessions: write {name}'}}\n" for n, name in enumerate(names)
        )
        (tmp_path / "access.yaml").write_text("callers:\n" + "".join(lines))
        (tmp_path / "access.yaml").chmod(0o600)
        return read_caller_entries(tmp_path / "access.yaml")

    assert len(read(LONG_NAME, LONG_NAME, abbreviate_service(LONG_NAME))) == 3
    with pytest.raises(ConfigError, match="are both stored as"):
        read(*COLLIDING_NAMES)


@pytest.mark.parametrize(
    ("flow", "needed"),
    [
        (SESSION, ""),
        (listing_flow("web", BACKEND), ""),
        (status_flow("web", StatusKind.REPORT, "1/0"), ""),
        (status_flow("web", StatusKind.VOTES, "1/0"), ""),
        (session_flow("web2", "user"), "sessions: write web2"),
        (session_flow("we", "user"), "sessions: write we"),
        (session_flow("Web", "user"), "sessions: write Web"),
        (listing_flow("shop", BACKEND), "sessions: write shop"),
        (status_flow("shop", StatusKind.REPORT, "1/0"), "sessions: write shop"),
        (SESSION._replace(zone=7), "flows: write zone 7"),
        *(
            (flow, "flows: write zone 64999")
            for flow in (
                status_flow("web", StatusKind.INTENT, "x"),
                status_flow("web", StatusKind.VERDICT, "x"),
                status_flow("web", StatusKind.DATACENTER, "x"),
                status_flow("web", StatusKind.REPORT, "x")._replace(source_port=7),
                status_flow("web", StatusKind.REPORT, "x")._replace(source_port=0),
                SESSION._replace(source_port=int(StatusKind.INTENT)),
                SESSION._replace(source_port=int(StatusKind.REPORT)),
                SESSION._replace(destination_port=int(StatusKind.INTENT)),
                SESSION._replace(source=session_flow("zoo", "user").destination),
                SESSION._replace(protocol=6),
            )
        ),
    ],
)
def test_service_token_writes_only_records_of_its_balancers(flow, needed):
    with refused(needed):
        write(WEB, FlowRecord(SESSION), FlowRecord(flow))
    with refused(needed):
        check_keys(WEB, [SESSION.key(), flow.key()], write=True)
    write(make_caller("flows: write zone 64999", "flows: write zone 7"), FlowRecord(flow))


def test_read_permission_covers_all_status_records_and_no_write():
    reader = make_caller("sessions: read web")
    check_keys(reader, [status_flow("web", kind, "x").key() for kind in StatusKind])
    with refused("sessions: write web"):
        write(reader, FlowRecord(SESSION))


def test_other_origin_needs_permission_for_zone():
    with refused("flows: write zone 64999"):
        check_batch(WEB, encode_single_batch([FlowRecord(SESSION)]), is_local=False)
    with refused("flows: write zone 64999"):
        check_keys(WEB, [SESSION.key()], write=True, is_local=False)


def test_zone_and_service_permissions_add_up():
    gateway = make_caller("flows: write zone 7", "sessions: write web")
    write(gateway, FlowRecord(SESSION._replace(zone=7)), FlowRecord(SESSION))


def test_long_name_covers_its_abbreviation_only():
    caller = make_caller(f"sessions: write {LONG_NAME}")
    write(caller, FlowRecord(session_flow(LONG_NAME, "user")), FlowRecord(listing_flow(LONG_NAME, BACKEND)))
    write(make_caller("sessions: write"), FlowRecord(session_flow(LONG_NAME, "user")))
    with pytest.raises(PermissionDenied):
        write(caller, FlowRecord(session_flow(f"{LONG_NAME}2", "user")))


def make_report_records(address, **fields):
    return encode_report("web", StatusKind.REPORT, BalancerReport(1, 0, {address: BackendEntry(**fields)}), 0)


@pytest.mark.parametrize("address", ["", "10.0.0.5", "10.0.0.5:0", "app:80", "[::ffff:10.0.0.5]:80"])
def test_report_with_invalid_address_is_rejected(address):
    with pytest.raises(InvalidArgument):
        write(WEB, *make_report_records(address))


def test_report_names_stick_servers_only_with_permission_for_stick_tables():
    records = make_report_records("10.0.0.5:80", stick_servers=("shop/s1",))
    with refused("sticks: write"):
        write(WEB, *records)
    write(make_caller("sessions: write web", "sticks: write"), *records)
    write(make_caller("flows: write zone 64999"), *records)


@pytest.mark.parametrize(
    ("conditions", "needed"),
    [
        ({"address": [service_address("web"), STATUS_ADDRESS]}, ""),
        ({"address": [service_address("web")], "zone": SESSION_ZONE, "port": [1]}, ""),
        ({}, "flows: read"),
        ({"zone": SESSION_ZONE}, "flows: read zone 64999"),
        ({"backend": "10.0.0.5:80"}, "flows: read"),
        ({"address": [service_address("web")], "zone": 0}, "flows: read zone 0"),
        ({"address": [service_address("web") + "/24"]}, "flows: read"),
        ({"address": [service_address("web"), "ff00::/8"]}, "flows: read"),
        ({"address": [service_address("web"), format_address(SESSION.source)]}, "flows: read"),
        ({"address": [service_address("web"), "119.101.98.0"]}, "flows: read"),
        ({"address": [service_address("web"), service_address("shop")]}, "sessions: read shop"),
    ],
)
def test_filter_must_name_only_permitted_services(conditions, needed):
    with refused(needed):
        assert restrict_filter(WEB, FlowFilter.parse(**conditions)).zone == SESSION_ZONE


def test_deletion_by_filter_cannot_select_status_records():
    with refused("flows: write zone 64999"):
        restrict_filter(WEB, FlowFilter.parse(address=[STATUS_ADDRESS], zone=SESSION_ZONE), write=True)
    assert restrict_filter(WEB, FlowFilter.parse(address=[service_address("web")]), write=True).hides_status


def test_filter_of_unlimited_caller_is_unchanged():
    flow_filter = FlowFilter.parse(address=[service_address("web")])
    assert restrict_filter(make_caller("flows: read"), flow_filter) is flow_filter


@given(
    services=st.sampled_from([None, frozenset(), frozenset({"web"}), frozenset({"w.b", "web", "web-of-16-letter"})]),
    name=st.sampled_from(["web", "w.b", "wxb", "web-of-16-letter"]),
    changes=st.dictionaries(st.integers(0, 39), st.sampled_from(b"\0\1\n.abw\xf7\xff"), max_size=2),
    position=st.integers(0, 1),
)
def test_fast_path_agrees_with_general_check(services, name, changes, position):
    original = session_flow(name, "user").key()
    key = bytes(changes.get(offset, byte) for offset, byte in enumerate(original))
    parsed = parse_service_key(key)
    is_own = parsed is not None and parsed.kind == SESSION_PORT and (services is None or parsed.service in services)
    matcher = build_session_matcher(services)
    assert bool(matcher.key(key)) is is_own
    flows = [session_flow("web", "other")]
    flows.insert(position, session_flow(name, "user"))
    batch = encode_single_batch([FlowRecord(flow, backend=BACKEND) for flow in flows])
    assert bool(matcher.batch(batch.replace(original, key))) is is_own
    assert bool(matcher.encoded_keys(encode_keys([flow.key() for flow in flows]).replace(original, key))) is is_own


def test_forget_closes_only_balancers_of_permitted_services():
    now_s = [0.0]
    registry = BalancerRegistry(lambda: now_s[0])
    for number, name in enumerate(("web", "shop"), 1):
        registry.record_report(make_report(number, name=name, host="lb"))
    now_s[0] = 60.0
    assert [view.name for view in registry.forget("lb", is_absent=True, services={"web"})] == ["web"]
    assert [view.name for view in registry.list_reports()] == ["shop"]


def test_every_alert_about_agents_is_hidden():
    assert {kind for kind in ALERT_DEFINITIONS if kind.startswith(("agent", "balancer"))} == AGENT_KINDS
