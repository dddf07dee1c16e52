"""Parses the input of `rocinante flow put` and writes it to the cluster: either one flow from the command-line options,
or flows from a file or standard input, with the options as defaults.

Input is parsed as a stream. It may be the output of this CLI or the REST API, JSON from other programs, or the output
of `conntrack -L`.

JSON input may be one flow per line, a list of flows, or an object with a `flows` list (a `GET /v1/flows` response or a
`flow watch` event). It may be indented and may contain several consecutive values. The encoding is UTF-8, UTF-16 or
UTF-32, with any line endings."""

import io
import json
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, Final

import typer

from rocinante.cli.common import get_settings, print_result
from rocinante.cli.flow.conntrack_parser import is_conntrack_line, parse_conntrack_line
from rocinante.cli.flow.expiry import ExpiredFlowCounter
from rocinante.cli.flow.options import option_for_field
from rocinante.cli.output import exit_on_sigterm, print_error, progress_bar
from rocinante.errors import EXIT_FAILED, InvalidArgument, OutcomeUnknown
from rocinante.limits import FLOW_LIST_RECORDS_MAX, MIB
lazy from rocinante.client import FlowWriter, PutFlowsResult
lazy from rocinante.client.replication_wait import validate_until_argument
lazy from rocinante.flows import FlowRecord
lazy from rocinante.flows.key import BACKEND_NAME_HINT
lazy from rocinante.formats.flow_json import record_from_json

_VALUE_CHARS_MAX: Final = 64 * MIB
"""Maximum length of one JSON value, except for a multi-line list of flows. A response with FLOW_LIST_RECORDS_MAX flows
is about 10 MB."""
assert _VALUE_CHARS_MAX // FLOW_LIST_RECORDS_MAX > 4096
_JSON_STRING_PATTERN: Final = re.compile(r'"(?:[^"\\]|\\.)*"')
_BRACKET_PATTERN: Final = re.compile(r"[][{}]")
_CSV_HEADER_PATTERN: Final = re.compile(r'[\w ."]+(?:[,;][\w ."]+){2,}')
_RECORD_SEPARATOR: Final = "\x1e"
"""The character that starts each value in a JSON text sequence (RFC 7464)."""
_EXCERPT_CHARS_MAX: Final = 60
_RECORDS_PER_BATCH: Final = 4096
"""Number of flows from a file that are sent to the cluster in one batch."""
_LINGER_S: Final = 0.1
"""How long a flow read from a pipe waits to be batched with later flows."""


@contextmanager
def open_input(file: str) -> Iterator[tuple[IO[bytes], str, int]]:
    """Opens a file, or standard input for `-`. Yields the stream, its display name and its size in bytes (0 if
    unknown). Raises OSError."""
    if file == "-":
        yield sys.stdin.buffer, "standard input", _get_file_size(sys.stdin.buffer)
        return
    with Path(file).open("rb") as source:
        yield source, file, _get_file_size(source)


def _get_file_size(source: IO[bytes]) -> int:
    with suppress(OSError):
        file_stat = os.fstat(source.fileno())
        return file_stat.st_size if stat.S_ISREG(file_stat.st_mode) else 0
    return 0


def build_record(option_fields: dict[str, Any], now_ms: int) -> FlowRecord:
    """Builds a flow record from option values in their JSON representation. Raises BadParameter or InvalidArgument."""
    if "source" not in option_fields:
        raise typer.BadParameter(
            "specify a flow with --protocol, --source and --destination, or specify FILE (- for standard input)"
        )
    try:
        return record_from_json(option_fields, "", now_ms)
    except InvalidArgument as error:
        field, problem = error.field.removeprefix("."), error.message.removeprefix(f"{error.field}: ")
        problem = problem.replace(BACKEND_NAME_HINT, "for a name, use --backend-name")
        raise InvalidArgument(option_for_field(field), problem) from None


def read_records(source: IO[bytes], name: str, option_fields: dict[str, Any], now_ms: int) -> Iterator[FlowRecord]:
    """Yields the flow records in a file. `option_fields` supplies defaults in their JSON representation. Raises
    InvalidArgument or OSError."""
    for location, flow in parse_flows(source, name, now_ms):
        yield record_from_json(_apply_options(flow, option_fields), location, now_ms)


def _apply_options(flow: dict[str, Any], option_fields: dict[str, Any]) -> dict[str, Any]:
    """Returns a flow in which command-line option values replace the deadline and the missing fields."""
    flow_fields = {name: value for name, value in flow.items() if value is not None}
    if "deadline_ms" in option_fields:
        flow_fields.pop("deadline_ms", None)
    return option_fields | flow_fields


def write_single_flow(ctx: typer.Context, record: FlowRecord, origin: str, until: str) -> None:
    with get_settings(ctx).connect() as client:
        index = client.flows.put(record, origin=origin, until=until).index
        expiry = ExpiredFlowCounter(client)
        expiry.add([record])
    _print_write_result(ctx, 1, index, expiry)


def write_flows_from_file(
    ctx: typer.Context, file: str, option_fields: dict[str, Any], origin: str, until: str, now_ms: int
) -> None:
    """Writes the flows in a file to the cluster and prints their count, even if the command is interrupted or fails
    partway."""
    validate_until_argument(until)
    written = 0
    with open_input(file) as (source, name, size), get_settings(ctx).connect() as client, exit_on_sigterm():
        expiry = ExpiredFlowCounter(client)
        # A pipe may be slow, so each flow is sent within the linger time even if no other flow follows.
        batch_size, linger_s = (_RECORDS_PER_BATCH, 0.0) if size else (1, _LINGER_S)
        writer = client.flows.writer(origin=origin, linger_s=linger_s, when_unavailable="fail")
        try:
            with progress_bar("writing") as advance, writer:
                for records in batch_records(read_records(source, name, option_fields, now_ms), batch_size):
                    writer.put(records if size else records[0])
                    written += len(records)
                    expiry.add(records)
                    if size:
                        advance(source.tell(), size)
                index = wait_until_written(writer, until).index
        except BaseException:
            if acknowledged := writer.counters.acknowledged:
                print_error(f"aborted: at least {acknowledged:,} flows were written")
            raise
    _print_write_result(ctx, written, index, expiry)


def batch_records(records: Iterator[FlowRecord], size: int) -> Iterator[list[FlowRecord]]:
    """Yields lists of up to `size` records. On invalid input, yields the preceding records before raising the error."""
    batch: list[FlowRecord] = []
    try:
        for record in records:
            batch.append(record)
            if len(batch) == size:
                yield batch
                batch = []
    except InvalidArgument:
        if batch:
            yield batch
        raise
    if batch:
        yield batch


def _print_write_result(ctx: typer.Context, written: int, index: int, expiry: ExpiredFlowCounter) -> None:
    """Prints the result of `flow put`.

    Expired flows are counted separately, because readers never see them. Raises Exit only if clock skew caused the
    expiry, since past deadlines in a file are expected."""
    expired = expiry.expired
    expired_text = f"; {expired} had already expired and will not be listed" if expired else ""
    if expired and not expiry.expired_by_skew:
        expired_text += " (use --ttl to set a new deadline)"
    text = f"wrote {written} at log index {index}{expired_text}" if written else "no flows to write"
    print_result(ctx, {"records": written, "index": index} | ({"ended": expired} if expired else {}), text)
    if expiry.expired_by_skew:
        print_error(expiry.describe_clock_skew())
        raise typer.Exit(EXIT_FAILED)


def wait_until_written(writer: FlowWriter, until: str) -> PutFlowsResult:
    """Waits until all flows are written, retrying as long as the writer makes progress. Raises the same errors as
    `FlowWriter.barrier`."""
    while True:
        acknowledged_before = writer.counters.acknowledged
        try:
            return writer.barrier(until)
        except OutcomeUnknown:
            if writer.counters.acknowledged == acknowledged_before:
                raise


def parse_flows(source: IO[bytes], name: str, now_ms: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the location and JSON representation of each flow in the input. Raises OSError, or InvalidArgument with
    the line number."""
    parser = _JsonStreamParser(name)
    for line_number, line in _read_lines(source, name):
        if line.startswith("<"):
            problem = "must be JSON or `conntrack -L` output without -o xml (XML lacks ICMP identifiers)"
            raise InvalidArgument(f"{name}:{line_number}", problem)
        if line_number == 1 and _CSV_HEADER_PATTERN.fullmatch(line):
            problem = "is CSV, which cannot be imported: export the flows with `flow list -o json`"
            raise InvalidArgument(name, problem)
        is_open = parser.is_open
        if not is_open and line.startswith("{") and (value := _try_parse_json(line)) is not None:
            yield from parser.extract_flows(value, f"{name}:{line_number}")
        elif is_open or not is_conntrack_line(line):
            yield from parser.feed_line(line_number, line)
        elif (flow := parse_conntrack_line(line, f"{name}:{line_number}", now_ms)) is not None:
            yield f"{name}:{line_number}", flow
    parser.finish_input()


def _read_lines(source: IO[bytes], name: str) -> Iterator[tuple[int, str]]:
    """Yields the line number and stripped text of each non-empty line."""
    start = source.peek(4) if isinstance(source, io.BufferedReader) else b""
    text = io.TextIOWrapper(source, json.detect_encoding(start))  # as `decode_text` does, but for a stream
    line_number = 0
    try:
        while line := text.readline(_VALUE_CHARS_MAX + 1):
            line_number += 1
            if len(line) > _VALUE_CHARS_MAX:
                raise InvalidArgument(f"{name}:{line_number}", f"the line is longer than {_VALUE_CHARS_MAX} characters")
            if line := line.strip().lstrip(_RECORD_SEPARATOR):
                yield line_number, line
    except UnicodeDecodeError as error:  # `object` holds the bytes that were read ahead
        line_number += 1 + error.object.count(b"\n", 0, error.start)
        raise InvalidArgument(f"{name}:{line_number}", "is neither UTF-8 nor UTF-16 text") from None
    finally:
        text.detach()


class _JsonStreamParser:
    """An incremental parser for JSON values that span several lines. It yields each element of a list as soon as it is
    complete."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._list_depth = 0
        """1 while inside a list that started on an earlier line, otherwise 0."""
        self._parts: list[str] = []
        self._chars = self._depth = self._first_line = 0

    @property
    def is_open(self) -> bool:
        """Whether a JSON value has started but is not yet complete."""
        return bool(self._list_depth or self._parts)

    def feed_line(self, line_number: int, line: str) -> Iterable[tuple[str, dict[str, Any]]]:
        if not self._parts:
            self._first_line = line_number
            if self._list_depth and line.rstrip(",") == "]":
                self._list_depth = 0
                return ()
            if not self._list_depth and line.startswith("[") and _bracket_balance(line) > 0:
                self._list_depth, line = 1, line[1:].strip()
                if not line:
                    return ()
        self._parts.append(line)
        self._chars += len(line)
        self._depth += _bracket_balance(line)
        if self._chars > _VALUE_CHARS_MAX:
            raise InvalidArgument(self._input_location, f"is a JSON value longer than {_VALUE_CHARS_MAX} characters")
        return self._parse_buffered_value() if self._depth <= 0 else ()

    def finish_input(self) -> None:
        """Marks the end of the input. Raises InvalidArgument if a value is incomplete."""
        if self.is_open:
            raise InvalidArgument(self._input_location, "is not valid JSON (the value that starts here is incomplete)")

    @property
    def _input_location(self) -> str:
        return f"{self._name}:{self._first_line}"

    def _parse_buffered_value(self) -> Iterator[tuple[str, dict[str, Any]]]:
        text = "\n".join(self._parts)
        if self._list_depth:
            if self._depth < 0:  # the list also ends on this line
                self._list_depth, text = 0, text.rstrip(",").rstrip().removesuffix("]")
            text = f"[{text.strip().strip(',')}]"
        self._parts = []
        self._chars = 0
        self._depth = 0
        try:
            value = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(
                self._input_location,
                f"is not valid JSON ({_describe_json_error(error)}): {text[:_EXCERPT_CHARS_MAX]!r}",
            ) from None
        yield from self.extract_flows(value, self._input_location)

    def extract_flows(self, value: Any, location: str) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yields the flows in a JSON value. Raises InvalidArgument for other content, including DELETE and EXPIRE watch
        events."""
        if isinstance(value, list):
            for index, element in enumerate(value):
                yield from self.extract_flows(element, f"{location}[{index}]" if len(value) > 1 else location)
        elif not isinstance(value, dict):
            raise InvalidArgument(location, "must be a JSON object")
        elif isinstance(value.get("flows"), list):
            yield from self.extract_flows(value["flows"], location)
        elif "type" in value and "protocol" not in value:
            if value["type"] not in ("RESET", "SYNCED"):
                raise InvalidArgument(location, f"is a {value['type']} watch event: only flows can be written")
        else:
            yield location, value


def _try_parse_json(line: str) -> Any:
    """Parses a line that holds a complete JSON value. Returns None if it is incomplete or invalid."""
    try:
        return json.loads(line)
    except ValueError, RecursionError:
        return None


def _bracket_balance(line: str) -> int:
    """Returns the number of opening minus closing brackets in a line, ignoring those in strings."""
    if not _BRACKET_PATTERN.search(line):  # most lines of indented JSON
        return 0
    without_strings = _JSON_STRING_PATTERN.sub("", line)
    return (
        without_strings.count("{")
        + without_strings.count("[")
        - without_strings.count("}")
        - without_strings.count("]")
    )


def _describe_json_error(error: Exception) -> str:
    return error.msg if isinstance(error, json.JSONDecodeError) else str(error)
