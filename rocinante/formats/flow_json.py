"""The JSON representation of flows, shared by servers, clients and the CLI. Addresses are strings, IDs are hex, and the
protocol, state and flags are given by name.

    {"zone": 0, "protocol": "tcp",
     "source": {"address": "192.0.2.1", "port": 41234}, "destination": {"address": "198.51.100.7", "port": 443},
     "reply": {"source": {…}, "destination": {…}},                        only with NAT
     "tcp_state": "ESTABLISHED", "flags": ["SEEN_REPLY"], "mark": 0, "deadline_ms": 0, "updated_ms": 1767222000000,
     "backend": {"address": "10.0.0.5", "port": 8443}, "backend_name": "web-1",       only if set
     "packets_original": 10, "bytes_original": 5120, "packets_reply": 12, "bytes_reply": 9000,
     "application_data": "aGVsbG8="}                                      base64, only if set

Input requires only `protocol`, `source` and `destination`; other fields may be absent or null. An endpoint may also be
a string (`"192.0.2.1:41234"`). Output may also include `id`, `origin` and the rates of `flow top`, which
`record_from_json` ignores."""

import base64
import binascii
import json
from collections.abc import Mapping
from typing import Any, Final

from rocinante import limits
from rocinante.errors import InvalidArgument
from rocinante.flows import (
    Backend,
    FlowError,
    FlowFlag,
    FlowRecord,
    FlowTuple,
    TcpState,
    format_address,
    parse_address,
    parse_endpoint,
    parse_protocol,
)
from rocinante.flows.key import PROTOCOL_NAMES, has_ports
from rocinante.flows.record import LAYOUT_FLAGS
from rocinante.identity import JSON_SAFE_INT_MAX, json_safe_int

COUNTER_FIELDS: Final = ("packets_original", "bytes_original", "packets_reply", "bytes_reply")
NUMERIC_FIELDS: Final = ("mark", "deadline_ms", "updated_ms", *COUNTER_FIELDS)
_FLAG_BITS: Final = {str(flag.name): int(flag) for flag in FlowFlag if not flag & LAYOUT_FLAGS}
FLAG_NAMES: Final = tuple(_FLAG_BITS)
_STATES: Final = dict(TcpState.__members__)
_STATE_NAMES: Final = {state: name for name, state in _STATES.items()}
_DIGITS_MAX: Final = 20
_ERROR_VALUE_CHARS_MAX: Final = 40
_STRING_FIELDS: Final = ("backend_name", "application_data")
_ENDPOINT_FIELDS: Final = frozenset({"address", "port"})
_OUTPUT_ONLY_FIELDS: Final = frozenset({"id", "origin", "bytes_per_second", "packets_per_second"})
_FIELDS: Final = frozenset(
    _OUTPUT_ONLY_FIELDS
    | {"zone", "protocol", "source", "destination", "reply", "tcp_state", "flags", "backend"}
    | set(_STRING_FIELDS)
    | set(NUMERIC_FIELDS)
)


def record_to_json(record: FlowRecord, origin: str, identifier: str = "") -> dict[str, Any]:
    original, flags = record.original, int(record.flags)
    value: dict[str, Any] = {
        "id": identifier or record.key.hex(),
        "origin": origin,
        "zone": original.zone,
        "protocol": PROTOCOL_NAMES.get(original.protocol, original.protocol),
        **_endpoints_to_json(original),
        "tcp_state": _STATE_NAMES[record.tcp_state],
        "flags": [name for name, bit in _FLAG_BITS.items() if flags & bit],
    }
    for name in NUMERIC_FIELDS:
        value[name] = getattr(record, name)
    value["deadline_ms"] = json_safe_int(record.deadline_ms)  # 2^64 - 1 means no deadline
    if record.reply is not None:
        value["reply"] = _endpoints_to_json(record.reply)
    if record.backend is not None:
        value["backend"] = _endpoint_to_json(record.backend.address, record.backend.port)
    if record.backend_name:
        value["backend_name"] = record.backend_name
    if record.application_data:
        value["application_data"] = base64.b64encode(record.application_data).decode()
    return value


def count_to_json(flows: int, tcp_state: int | None, backend: tuple[bytes, int] | None, name: str) -> dict[str, Any]:
    """Converts the flow count of one TCP state and backend to JSON. `backend` may be None or have an empty address."""
    value: dict[str, Any] = {"flows": flows}
    if tcp_state is not None:
        value["tcp_state"] = TcpState(tcp_state).name
    if backend is not None and backend[0]:
        value["backend"] = _endpoint_to_json(*backend)
    if name:
        value["backend_name"] = name
    return value


def record_from_json(item: Any, field_path: str, now_ms: int) -> FlowRecord:
    """Parses a flow record from a JSON object. `updated_ms` defaults to `now_ms`. Raises InvalidArgument, naming
    `field_path` and the invalid field."""
    if not isinstance(item, dict):
        raise InvalidArgument(field_path, "must be an object")
    if not item.keys() <= _FIELDS:
        unknown = next(name for name in item if name not in _FIELDS)
        raise InvalidArgument(f"{field_path}.{unknown}", "is not a field of a flow")
    item = _drop_nulls(item)
    try:
        original = _parse_flow_tuple(item, _parse_integer(item, "zone", 0), item.get("protocol"), "")
        reply = item.get("reply")
        if reply is not None and not (isinstance(reply, dict) and set(reply) <= {"source", "destination"}):
            raise FlowError("reply", "must be an object with source and destination")
        record = FlowRecord(
            original,
            tcp_state=_parse_tcp_state(item.get("tcp_state", "NONE")),
            flags=_parse_flags(item.get("flags", [])),
            backend=None if item.get("backend") is None else Backend(*_endpoint_from_json(item["backend"], "backend")),
            backend_name=_parse_string(item, "backend_name"),
            reply=None
            if reply is None
            else _parse_flow_tuple(_drop_nulls(reply), original.zone, original.protocol, "reply."),
            application_data=_decode_application_data(_parse_string(item, "application_data")),
            **{name: _parse_integer(item, name, now_ms if name == "updated_ms" else 0) for name in NUMERIC_FIELDS},
        ).plain()
        record.check_values()
        _check_field_sizes(record)
    except FlowError as error:
        # The model's `original` field has no counterpart in the JSON field names.
        raise InvalidArgument(f"{field_path}.{error.field.removeprefix('original.')}", error.problem) from None
    return record


def _drop_nulls(item: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the fields of a JSON object that are not null, because null is treated as absent."""
    return {name: value for name, value in item.items() if value is not None} if None in item.values() else item


def _check_field_sizes(record: FlowRecord) -> None:
    if len(record.backend_name.encode()) > limits.FLOW_BACKEND_NAME_BYTES_MAX:
        raise FlowError("backend_name", f"is longer than {limits.FLOW_BACKEND_NAME_BYTES_MAX} bytes")
    if len(record.application_data) > limits.FLOW_APPLICATION_DATA_BYTES_MAX:
        raise FlowError("application_data", f"is longer than {limits.FLOW_APPLICATION_DATA_BYTES_MAX} bytes")


def _endpoint_to_json(address: bytes, port: int) -> dict[str, Any]:
    return {"address": format_address(address), "port": port}


def _endpoints_to_json(flow_tuple: FlowTuple) -> dict[str, Any]:
    return {
        "source": _endpoint_to_json(flow_tuple.source, flow_tuple.source_port),
        "destination": _endpoint_to_json(flow_tuple.destination, flow_tuple.destination_port),
    }


def _parse_flow_tuple(item: Mapping[str, Any], zone: int, protocol: Any, prefix: str) -> FlowTuple:
    if isinstance(protocol, bool) or not isinstance(protocol, str | int):
        raise FlowError("protocol", "is missing" if protocol is None else "must be a name or a number")
    for name in ("source", "destination"):
        if name not in item:
            raise FlowError(f"{prefix}{name}", "is missing")
    protocol_number = parse_protocol(protocol)
    source = _endpoint_from_json(item["source"], f"{prefix}source", protocol_number)
    destination = _endpoint_from_json(item["destination"], f"{prefix}destination", protocol_number)
    return FlowTuple(zone, protocol_number, *source, *destination).plain()


def _endpoint_from_json(value: Any, field: str, protocol: int | None = None) -> tuple[bytes, int]:
    """Parses an endpoint into (address, port). `protocol` is None for a backend, whose port is optional."""
    if isinstance(value, str):
        return parse_endpoint(value, field, protocol)
    if not isinstance(value, dict) or not value.keys() <= _ENDPOINT_FIELDS:
        raise FlowError(field, 'must be like {"address": "192.0.2.1", "port": 443} or "192.0.2.1:443"')
    value = _drop_nulls(value)
    address = value.get("address")
    if not isinstance(address, str):
        raise FlowError(f"{field}.address", "must be an IP address string")
    if protocol is not None and has_ports(protocol) and "port" not in value:
        raise FlowError(f"{field}.port", "is missing")
    return parse_address(address, f"{field}.address"), _parse_integer(value, "port", 0, f"{field}.port")


def _parse_integer(item: Mapping[str, Any], name: str, default: int, field: str = "") -> int:
    value = item.get(name, default)
    if type(value) is int:
        return value
    if isinstance(value, float) and value.is_integer() and abs(value) <= JSON_SAFE_INT_MAX:
        return int(value)  # some tools write 443.0 or "443"
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) <= _DIGITS_MAX:
        return int(value)
    raise FlowError(field or name, f"must be an integer, not {json.dumps(value)[:_ERROR_VALUE_CHARS_MAX]}")


def _parse_string(item: Mapping[str, Any], field: str) -> str:
    value = item.get(field, "")
    if not isinstance(value, str):
        raise FlowError(field, "must be a string")
    return value


def _parse_tcp_state(value: Any) -> TcpState:
    if isinstance(value, str) and value.upper() in _STATES:
        return _STATES[value.upper()]
    raise FlowError("tcp_state", f"must be one of {', '.join(_STATES)}")


def _parse_flags(value: Any) -> FlowFlag:
    if not isinstance(value, list):
        raise FlowError("flags", "must be a list of names")
    flags = 0
    for name in value:
        if not isinstance(name, str) or name.upper() not in FLAG_NAMES:
            raise FlowError("flags", f"contains {str(name)[:40]!r}, which is not one of {', '.join(FLAG_NAMES)}")
        flags |= _FLAG_BITS[name.upper()]
    return FlowFlag(flags)


def _decode_application_data(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError, binascii.Error:
        raise FlowError("application_data", "is not valid base64") from None
