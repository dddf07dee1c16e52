"""Decides which flows a caller may read and write. The checks raise the same errors as `Principal.check`.

A `flows` permission covers all zones, or one. A `sessions` permission covers only the flows whose key names its service
(`flows/session.py`), and permits writing only what a balancer writes: sessions, listings, reports and votes. Intents,
verdicts and every other form of key need `flows: write` for their zone.

The node that receives a request decides, and proposes an ordinary command. No permission enters the log, so the nodes
that apply the command need not know these rules."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from rocinante.backends.records import decode_report, parse_backend_address
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowError, FlowFilter, iter_pairs, unpacked
from rocinante.flows.batch import BatchInfo, BatchKind, Buffer, peek_header
from rocinante.flows.filter import NetworkPrefix, unpack_backend
from rocinante.flows.key import unmap_address
from rocinante.flows.layout import KEY_V6_BYTES
from rocinante.flows.matching import zones_in_batch
from rocinante.flows.session import (
    LISTING_PORT,
    SESSION_PORT,
    SESSION_ZONE,
    ServiceAddress,
    StatusKind,
    parse_service_address,
    parse_service_key,
)
from rocinante.flows.value import unpack_variable_fields
from rocinante.server.auth.permissions import WRITE_STICKS, PermissionKind
from rocinante.server.auth.principal import Principal
from rocinante.tables.flow_commands import decode_keys

_REPORT_KINDS: Final = (StatusKind.VOTES, StatusKind.REPORT)
_WRITABLE_KINDS: Final = frozenset({SESSION_PORT, LISTING_PORT, *_REPORT_KINDS})
_SINGLE_ADDRESS_MASK: Final = (1 << 128) - 1


def check_keys(principal: Principal, keys: Iterable[bytes], *, write: bool = False, is_local: bool = True) -> None:
    """Checks that the caller may access the flows with these valid keys. `is_local` says that the request names no
    other origin than this datacenter."""
    if principal.has_zone(None, write=write):
        return
    is_own_session = principal.session_matcher(write=write).key
    for key in keys:
        if not (is_local and is_own_session(key)):
            _check_key(principal, key, write=write, is_local=is_local)


def check_encoded_keys(principal: Principal, encoded_keys: bytes) -> None:
    """Checks that the caller may delete the flows in a result of `encode_keys`."""
    if not (principal.has_zone(None, write=True) or principal.session_matcher(write=True).encoded_keys(encoded_keys)):
        check_keys(principal, decode_keys(encoded_keys), write=True)


def check_batch(principal: Principal, valid_batch: Buffer, *, is_local: bool) -> None:
    """Checks that the caller may write the records of a batch. Raises InvalidArgument for a malformed listing or report
    of a caller that is limited to services."""
    if principal.has_zone(None, write=True):
        return
    if is_local and principal.session_matcher(write=True).batch(valid_batch):
        return
    zones = zones_in_batch(valid_batch)
    for zone in zones - {SESSION_ZONE}:
        principal.check_zone(zone, write=True)
    if SESSION_ZONE in zones and not principal.has_zone(SESSION_ZONE, write=True):
        batch = unpacked(valid_batch)
        kind, count = peek_header(batch)
        for key, value in iter_pairs(batch, BatchInfo(BatchKind(kind), count)):
            _check_content(principal, _check_key(principal, key, write=True, is_local=is_local), value)


def _check_key(principal: Principal, key: bytes, *, write: bool, is_local: bool) -> int | None:
    """Returns the kind of the record if only a `sessions` permission covers it."""
    zone = int.from_bytes(key[:2])
    if principal.has_zone(zone, write=write):
        return None
    parsed = parse_service_key(key)
    # Another origin would add a table, of which there are few, or alter the replica of a linked datacenter.
    if parsed is None or not is_local or (write and parsed.kind not in _WRITABLE_KINDS):
        raise principal.zone_error(zone, write=write)
    principal.check_service(PermissionKind.SESSIONS, parsed.service, write=write)
    return parsed.kind


def _check_content(principal: Principal, kind: int | None, value: bytes) -> None:
    """Rejects what would affect other services, whose backends are listed together with these."""
    if kind == LISTING_PORT and (backend := unpack_backend(value)):
        _check_address(str(Backend(unmap_address(backend[0]), backend[1])))
    elif kind in _REPORT_KINDS and (report := decode_report(unpack_variable_fields(value)[1])):
        for address, entry in report.entries.items():
            _check_address(address)
            if entry.stick_servers:  # the nodes would count those entries, and trust these names for every service
                principal.check(WRITE_STICKS)


def _check_address(text: str) -> None:
    try:
        is_valid = str(parse_backend_address(text)) == text
    except FlowError:
        is_valid = False
    if not is_valid:
        raise InvalidArgument("backend", "of a listing or report must be an IP address and a port")


def restrict_filter(principal: Principal, flow_filter: FlowFilter, *, write: bool = False) -> FlowFilter:
    """Returns the filter to apply for the caller, after checking that it may access all flows that this selects.

    A filter whose addresses all stand for services needs no zone. It then selects only the zone of the sessions, and a
    deletion leaves the status records."""
    if principal.has_zone(flow_filter.zone, write=write):
        return flow_filter
    addresses = _parse_services(flow_filter.networks) if flow_filter.zone in (None, SESSION_ZONE) else []
    if not addresses or (write and any(address.is_status for address in addresses)):
        raise principal.zone_error(flow_filter.zone, write=write)
    for address in addresses:
        principal.check_service(PermissionKind.SESSIONS, address.service, write=write)
    return replace(flow_filter, zone=SESSION_ZONE, hides_status=write or flow_filter.hides_status)


def _parse_services(networks: Sequence[NetworkPrefix]) -> list[ServiceAddress]:
    """Returns the service of each network, or none if any network is something else."""
    addresses = []
    for network in networks:
        is_single = network.key_bytes == KEY_V6_BYTES and network.mask == _SINGLE_ADDRESS_MASK
        if not (is_single and (address := parse_service_address(network.base.to_bytes(network.address_bytes)))):
            return []
        addresses.append(address)
    return addresses
