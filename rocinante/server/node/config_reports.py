"""The reports in which nodes exchange what they have loaded from their YAML, secret and access file.

They decide whether a member may vote (`consensus/membership.py`), which callers are outvoted
(`server/auth/majority.py`), and which node is outdated (`config_differences.py`). A report comes with each stream's
`Hello`, and with the node information. The latter has only a digest if the receiver has the same files, which is the
normal case."""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from hashlib import blake2b
from math import inf
from typing import Final, NamedTuple

from rocinante.config import ClusterConfig
from rocinante.config.comparison import list_shared_options
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.auth.majority import AccessGrant, Grants, VoterGrants
from rocinante.server.auth.permissions import GrantedPermission, parse_permission

_DIGEST_BYTES: Final = 8


class ConfigReport(NamedTuple):
    """The decoded form of `pb.ConfigReport`, which describes the fields."""

    digest: bytes
    controllers: frozenset[int]
    options: Mapping[str, bytes]
    authorities: bytes
    grants: Grants

    def omits(self, members: Collection[int]) -> list[int]:
        """Returns the members that its node would not wait for, if it lost its data."""
        return sorted(set(members) - self.controllers) if self.controllers else []


def _digest(content: bytes) -> bytes:
    return blake2b(content, digest_size=_DIGEST_BYTES).digest()


def encode_report(
    config: ClusterConfig, grants: Grants, secret_order: Sequence[bytes], *, is_supervised: bool
) -> pb.ConfigReport:
    message = pb.ConfigReport(
        controllers=() if is_supervised else sorted(node.id for node in config.controllers),
        options={key: _digest(repr(value).encode()) for key, value in list_shared_options(config).items()},
        authorities=_digest(b"".join(secret_order)),
    )
    for credential, (caller, permissions, expires_s) in sorted(grants.items()):
        may = sorted(map(str, permissions))
        message.grants.add(credential=credential, caller=caller, may=may, expires_s=expires_s if expires_s < inf else 0)
    message.digest = _digest(message.SerializeToString(deterministic=True))
    return message


def _decode_report(message: pb.ConfigReport) -> ConfigReport:
    grants = {
        grant.credential: AccessGrant(grant.caller, tuple(_parse_known(grant.may)), grant.expires_s or inf)
        for grant in message.grants
    }
    return ConfigReport(
        message.digest, frozenset(message.controllers), dict(message.options), message.authorities, grants
    )


def _parse_known(permissions: Sequence[str]) -> Iterator[GrantedPermission]:
    for text in permissions:
        with suppress(ValueError):  # a later release may have more kinds
            yield parse_permission(text)


class ConfigReports:
    """This node's report, and the last one of each peer. Only the driver's thread may change it."""

    def __init__(self, message: pb.ConfigReport) -> None:
        self.message = message
        self.own = _decode_report(message)
        self.peers: Mapping[int, ConfigReport | None] = {}
        """None for a peer whose release sends no reports. Replaced on change, so that any thread may read it."""
        self.on_change: Callable[[], None] = lambda: None
        self._streams: Counter[int] = Counter()

    def replace_own(self, message: pb.ConfigReport) -> None:
        self.message = message
        self.own = _decode_report(message)
        self.on_change()

    def encode_for(self, peer: int) -> pb.ConfigReport:
        report = self.peers.get(peer, self.own)
        is_redundant = report is None or report.digest == self.own.digest
        return pb.ConfigReport(digest=self.own.digest) if is_redundant else self.message

    def record(self, peer: int, message: pb.ConfigReport) -> None:
        """Stores a peer's report. If only a digest has arrived that is new here, the complete report follows."""
        previous = report = self.peers.get(peer)
        if not message.digest:
            report = None
        elif message.digest == self.own.digest:
            report = self.own
        elif message.options and (previous is None or previous.digest != message.digest):
            report = _decode_report(message)
        if peer not in self.peers or report is not previous:
            self.peers = {**self.peers, peer: report}
            self.on_change()

    def count_stream(self, peer: int, change: int) -> None:
        """Records that a stream from a peer has opened (1) or closed (-1)."""
        self._streams += Counter({peer: change})
        self.on_change()

    def collect_grants(self, own_id: int, voters: Collection[int]) -> VoterGrants:
        reports = {peer: report for peer, report in self.peers.items() if peer in voters}
        grants = {peer: report.grants for peer, report in reports.items() if report is not None}
        return VoterGrants(
            connected=[item for peer, item in grants.items() if peer in self._streams],
            disconnected=[item for peer, item in grants.items() if peer not in self._streams],
            implied_votes=(own_id in voters) + len(reports) - len(grants),
            voter_count=len(voters),
        )
