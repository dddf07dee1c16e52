"""Converts the usual requests of a round to the commands that the general handlers would build, and their outcomes to
responses.

The fields that follow the flows, the *options*, are the same in most requests. They are parsed once, and yield one
command prefix per round."""

from collections.abc import Callable, Iterable
from functools import lru_cache, partial
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows.batch_bytes import TimeFiller
from rocinante.formats.flow_objects import expand_results
from rocinante.identity import is_valid_name
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.flow_writes.messages import DELETE_PATH, UPDATE_PATH
from rocinante.server.api.grpc.flow_writes.requests import LANE_PATHS
from rocinante.server.api.handlers import flow_updates, flows
from rocinante.server.auth import flow_access
from rocinante.server.auth.principal import Principal
from rocinante.server.interfaces import NodeInterface
from rocinante.state.command import UPDATE_OUTCOME_TAG, CommandKind, CommandResult, decode_outcome_if_encoded
from rocinante.tables.flow_commands import decode_keys, encode_keys, encode_origin

_CACHED_OPTIONS_MAX: Final = 1024
_fill_update_times: Final = TimeFiller().fill
_AWAIT_LINKS_OPTION: Final = pb.DeleteFlowsRequest(await_links=True).SerializeToString()


class CommandTemplate(NamedTuple):
    kind: int
    encode_body: Callable[[bytes], bytes]
    """Converts the flows of a request to the body."""
    is_local: bool = True
    """Whether the request names no other origin than this datacenter."""


class CommandTemplates(dict[tuple[int, bytes], CommandTemplate | None]):
    """The templates of one round, by lane and options. None means that such a request needs the general handler."""

    def __init__(self, node: NodeInterface, datacenter: str) -> None:
        self._node = node
        self._datacenter = datacenter

    def __missing__(self, key: tuple[int, bytes]) -> CommandTemplate | None:
        lane, options = key
        build = self._build_update if LANE_PATHS[lane] is UPDATE_PATH else self._build_deletion
        try:
            template = build(options)
        except RocinanteError, DecodeError:
            template = None
        self[key] = template
        return template

    def _build_update(self, options: bytes) -> CommandTemplate | None:
        node = self._node
        parsed = _parse_update_options(options, self._datacenter)
        if parsed is None:
            return None
        if parsed.awaits_links:
            node.links.check_caught_up()
        if not (prefix := parsed.encoder.encode_prefix(node, parsed.encoded_origin)):
            encode_body = partial(parsed.encoder.encode, node, parsed.encoded_origin)
            return CommandTemplate(CommandKind.FLOW_UPDATE, encode_body, parsed.is_local)
        updated_ms = node.now_ms() + node.state.links.max_skew_ms
        return CommandTemplate(
            CommandKind.FLOW_UPDATE, lambda batch: prefix + _fill_update_times(batch, 0, updated_ms), parsed.is_local
        )

    def _build_deletion(self, options: bytes) -> CommandTemplate | None:
        if options == _AWAIT_LINKS_OPTION:
            self._node.links.check_caught_up()
        elif options:
            return None
        state = self._node.state
        kind, prefix, origin = flows.plan_deletion(self._node, "", self._datacenter)
        if not state.has_ipv6_flows():
            return CommandTemplate(kind, prefix.__add__)
        return CommandTemplate(
            kind,
            lambda keys: prefix + encode_keys(state.resolve_stored_flow_keys(decode_keys(keys), origin)),
        )


class _UpdateOptions(NamedTuple):
    encoded_origin: bytes
    encoder: flow_updates.UpdateEncoder
    awaits_links: bool
    is_local: bool


@lru_cache(_CACHED_OPTIONS_MAX)
def _parse_update_options(options: bytes, datacenter: str) -> _UpdateOptions | None:
    request = pb.UpdateFlowsRequest.FromString(options)
    origin = request.origin or datacenter
    if request.batch or request.flows or request.decisions or not is_valid_name(origin):
        return None
    encoder = flow_updates.UpdateEncoder(flow_updates.UpdateFlowsRequestOptions.from_message(request))
    return _UpdateOptions(encode_origin(origin), encoder, request.await_links, origin == datacenter)


def is_permitted(principal: Principal, lane: int, encoded_flows: bytes, *, is_local: bool) -> bool:
    """Returns whether a caller may write all flows of a request."""
    try:
        if LANE_PATHS[lane] is UPDATE_PATH:
            flow_access.check_batch(principal, encoded_flows, is_local=is_local)
        else:
            flow_access.check_encoded_keys(principal, encoded_flows)
    except RocinanteError:
        return False
    return True


class ResponseEncoder:
    """Serializes the responses to the commands of one log entry."""

    def __init__(self, index: int, leader: int, history: bytes) -> None:
        self._update_fields = pb.UpdateFlowsResponse(index=index, leader=leader, history=history).SerializeToString()
        self._new_deletion = partial(pb.DeleteFlowsResponse, index=index, leader=leader, history=history)
        self._deletions: dict[bytes, bytes | RocinanteError] = {}

    def encode(
        self, forms: Iterable[tuple[str, bool]], outcomes: Iterable[CommandResult]
    ) -> list[bytes | RocinanteError]:
        """Returns the response or the error of each command. A *form* is the method of a request, and whether its flows
        were objects."""
        responses: list[bytes | RocinanteError] = []
        unexpanded: dict[int, bytes] = {}
        for (path, has_objects), outcome in zip(forms, outcomes, strict=True):
            if not isinstance(outcome, bytes):
                response = self._encode_value(path, outcome)
            elif path is UPDATE_PATH:
                is_response = outcome[0] == UPDATE_OUTCOME_TAG
                response = outcome[1:] + self._update_fields if is_response else self._encode_value(path, outcome)
            elif not (response := self._deletions.get(outcome, b"")):
                response = self._deletions[outcome] = self._encode_value(path, outcome)
            if has_objects and path is UPDATE_PATH and isinstance(response, bytes):
                unexpanded[len(responses)] = response
            responses.append(response)
        if unexpanded:
            for position, response in zip(unexpanded, expand_results(list(unexpanded.values())), strict=True):
                responses[position] = response
        return responses

    def _encode_value(self, path: str, outcome: CommandResult) -> bytes | RocinanteError:
        value = decode_outcome_if_encoded(outcome)
        if isinstance(value, RocinanteError):
            return value
        if path is UPDATE_PATH and isinstance(value, pb.UpdateFlowsResponse):
            return value.SerializeToString() + self._update_fields
        if path is DELETE_PATH and isinstance(value, int):
            return self._new_deletion(deleted=value).SerializeToString()
        return InvalidArgument(*flows.REUSED_SEQ_ERROR)
