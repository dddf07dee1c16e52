"""Tests of reading and installing conntrack extensions (helpers, labels, sequence adjustments, timeout policies).
`test_kernel.py` runs them in a network namespace."""

import errno
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.agents.conntrack.ctnetlink import ConntrackTableDumper, CtnetlinkClient
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackEntry, default_timeout_index
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.record_codec import entry_to_record
from rocinante.agents.conntrack.request_encoder import encode_create
from rocinante.agents.conntrack.sysctl import check_sysctls, read_default_timeouts
from rocinante.agents.conntrack.timeout_refresh import TimeoutRefresher
from rocinante.flows.extensions import ExtensionKind, pack_extensions, unpack_extensions
from tests.support.conntrack_entries import entry

UDP_FIELDS = {"protocol": 17, "tcp_state": 0xFF}


def dump_table(default_timeouts_s: list[int] | None = None) -> list[ConntrackEntry]:
    entries: list[ConntrackEntry] = []
    dump = ConntrackTableDumper(default_timeouts_s=default_timeouts_s or UNKNOWN_TIMEOUTS)
    dump.start()
    while dump.running:
        entries += dump.read()
    dump.close()
    return [item for item in entries if item.source[:1] != b"\x7f"]


@pytest.fixture
def installer() -> Iterator[CtnetlinkClient]:
    """A ctnetlink client. It empties the conntrack table on teardown."""
    client = CtnetlinkClient(default_timeouts_s=read_default_timeouts())
    yield client
    client.delete(dump_table())
    client.close()


def test_extensions_round_trip_through_kernel(installer: CtnetlinkClient) -> None:
    subprocess.run(
        ["nft", "add table ip t; add chain ip t c; add rule ip t c ct label set 5"], check=True
    )  # the kernel has no labels unless a rule uses them
    extensions: dict[int, bytes] = {
        ExtensionKind.SEQ_ADJUST: b"".join(number.to_bytes(4) for number in (1, 2, 3, 4, 5, 0xFFFF_FFFE)),
        ExtensionKind.SYNPROXY: b"".join(number.to_bytes(4) for number in (7, 8, 9)),
        ExtensionKind.HELPER: b"ftp",
        ExtensionKind.LABELS: bytes(15) + b"\x20",
    }
    assert (
        installer.create(
            [entry(), entry("192.0.2.8:1 > 203.0.113.9:21", mark=1)._replace(extras=pack_extensions(extensions))]
        )
        == {}
    )
    plain, full = sorted(dump_table(), key=lambda item: item.mark)
    assert plain.extras == b""
    assert unpack_extensions(full.extras) == extensions
    changed = extensions | {ExtensionKind.SEQ_ADJUST: bytes(23) + b"\1"}
    assert installer.change([full._replace(extras=pack_extensions(changed))]) == {}
    assert changed in [unpack_extensions(item.extras) for item in dump_table()]


def test_entry_is_installed_when_its_conntrack_helper_is_unavailable(installer: CtnetlinkClient) -> None:
    helper = pack_extensions({ExtensionKind.HELPER: b"unheard-of", ExtensionKind.SEQ_ADJUST: bytes(23) + b"\1"})
    assert installer.create([entry("192.0.2.8:1 > 203.0.113.9:21"), entry()._replace(extras=helper)]) == {}
    assert sorted(len(unpack_extensions(item.extras)) for item in dump_table()) == [0, 1]
    assert not installer.failed


def test_expected_ftp_data_entry_accepts_update_but_rejects_closing(installer: CtnetlinkClient) -> None:
    """For an FTP data connection, the kernel rejects a status without the EXPECTED flag."""
    control, data = entry("192.0.2.8:1 > 203.0.113.9:21"), entry("192.0.2.8:2 > 203.0.113.9:20")
    installer.create([control])
    request = encode_create(data, 0)
    offset = request.index(b"\x01\x80") - 2  # append the control connection's CTA_TUPLE_ORIG as CTA_TUPLE_MASTER
    first = encode_create(control, 0)
    master = first[offset : offset + int.from_bytes(first[offset : offset + 2], "little")]
    request += master[:2] + b"\x0e\x80" + master[4:]
    assert installer.send([len(request).to_bytes(4, "little") + request[4:]]) == {}
    ended, unknown = data._replace(mark=9, timeout_s=30), entry("192.0.2.8:3 > 203.0.113.9:20", timeout_s=30)
    assert installer.change([control._replace(mark=1), ended, unknown]) == {1: errno.EBUSY, 2: errno.ENOENT}
    assert not installer.failed
    assert sorted((item.mark, item.timeout_s > 250) for item in dump_table()) == [(0, True), (1, True)]
    assert installer.change([control._replace(mark=2), data._replace(mark=9, timeout_s=200, tcp_state=4)]) == {}
    assert sorted((item.mark, item.timeout_s > 250, item.tcp_state) for item in dump_table()) == [
        (2, True, 3),
        (9, False, 4),
    ]


def test_custom_conntrack_timeout_is_kept_for_installed_entries(installer: CtnetlinkClient) -> None:
    """`set_timeouts` simulates a packet, which resets the entry to the kernel's default timeout."""
    default_timeouts_s = read_default_timeouts()
    default_s = default_timeouts_s[default_timeout_index(17, 14)]
    policy = pack_extensions({ExtensionKind.TIMEOUT: (900).to_bytes(4)})
    call = entry(**UDP_FIELDS, timeout_s=850)._replace(extras=policy)
    plain = entry("192.0.2.8:1 > 203.0.113.9:53", **UDP_FIELDS, timeout_s=850)
    installer.create([call, plain])

    def remaining_timeouts() -> list[int]:
        return sorted(item.timeout_s for item in dump_table())

    assert default_s - 5 < remaining_timeouts()[0] <= default_s, "the timeout must not exceed the kernel's default"
    assert remaining_timeouts()[1] > 840
    refresher = TimeoutRefresher(installer, default_timeouts_s)
    refresher.refresh_due_entries(1000.0)
    assert 840 < remaining_timeouts()[1] <= 850
    installer.set_timeouts([(call, default_s)])
    refresher.refresh_due_entries(1000.0 + 20)
    assert remaining_timeouts()[1] > 890, "the policy timeout must be restored"
    installer.set_timeouts([(call, 500)])
    refresher.refresh_due_entries(1020.0 + 400)
    assert remaining_timeouts()[1] <= 500, "the timeout must not be refreshed without a packet"
    restarted = TimeoutRefresher(installer, default_timeouts_s)
    installer.set_timeouts([(call, 10)])
    restarted.sync_tracked_entries([LocalFlow(*entry_to_record(call, 1_700_000_000_000, 0), 0)], 1_700_000_000_000)
    restarted.refresh_due_entries(2000.0)
    assert 900 - default_s < remaining_timeouts()[1] <= 900 - default_s + 10, (
        "a restarted agent must resume the refresh"
    )


def test_timeout_above_kernel_default_is_dumped_as_custom_timeout(installer: CtnetlinkClient) -> None:
    default_timeouts_s = read_default_timeouts()
    assert (
        default_timeouts_s[default_timeout_index(6, 14)]
        > default_timeouts_s[default_timeout_index(17, 14)]
        > default_timeouts_s[default_timeout_index(17, 0)]
        > 0
    )
    CtnetlinkClient.create(other := CtnetlinkClient(), [entry(**UDP_FIELDS, timeout_s=903)])
    other.close()
    (dumped,) = dump_table(default_timeouts_s)
    assert unpack_extensions(dumped.extras) == {ExtensionKind.TIMEOUT: (905).to_bytes(4)}


@pytest.mark.parametrize(
    ("events", "line"), [("0", "conntrack events are disabled,"), ("2", "older than this agent"), ("1", "")]
)
def test_sysctl_warning_matches_events_setting(events: str, line: str) -> None:
    setting = Path("/proc/sys/net/netfilter/nf_conntrack_events")
    before = setting.read_text()
    setting.write_text(events)
    try:
        warnings = [item for item in check_sysctls() if "nf_conntrack_events" in item]
    finally:
        setting.write_text(before)
    assert len(warnings) == bool(line)
    assert line in "".join(warnings)
