"""Reads and writes the input of `rocinante flow put`: one flow from the options, or flows from a file or standard
input, for which the options supply defaults.

Input is parsed as a stream. It may be the output of this CLI or the REST API, JSON from other programs, or the output
of `conntrack -L`.

JSON input may be one flow per line, a list of flows, or an object with a `flows` list (a `GET /v1/flows` response or a
`flow watch` event). It may be indented and may contain several consecutive values. The encoding is UTF-8, or UTF-16
with a byte-order mark, with any line endings."""

from __future__ import annotations

import io
import json
import os
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final

import typer

from rocinante.cli.common import answer, settings
from rocinante.cli.flow.conntrack_parser import flow_of_line, is_line
from rocinante.cli.flow.expiry import ExpiryCheck
from rocinante.cli.flow.options import option_of
from rocinante.cli.output import complain, ending_by_signal, progress
from rocinante.errors import EXIT_FAILED, InvalidArgument, OutcomeUnknown
from rocinante.limits import FLOW_LIST_RECORDS_MAX, MIB

if TYPE_CHECKING:
    from rocinante.client import FlowWriter, PutFlowsResult
    from rocinante.flows import FlowRecord


_VALUE_CHARS_MAX: Final = 64 * MIB
"""Maximum length of one JSON value, except for a multi-line list of flows. A response with FLOW_LIST_RECORDS_MAX flows
is about 10 MB."""
assert _VALUE_CHARS_MAX // FLOW_LIST_RECORDS_MAX > 4096
_STRING: Final = re.compile(r'"(?:[^"\\]|\\.)*"')
_MARKS: Final = {b"\xff\xfe": "utf-16", b"\xfe\xff": "utf-16"}
_RECORD_SEPARATOR: Final = "\x1e"
"""The character that starts each value in a JSON text sequence (RFC 7464)."""
_SHOWN_CHARS: Final = 60
_RECORDS_AT_ONCE: Final = 4096
"""Number of flows from a file that are sent to the cluster in one batch."""
_LINGER_S: Final = 0.1
"""How long a flow read from a pipe waits to be batched with later flows."""


@contextmanager
def opened(file: str) -> Iterator[tuple[IO[bytes], str, int]]:
    """Opens a file, or standard input for `-`. Yields the stream, its display name and its size in bytes (0 if
    unknown). Raises OSError."""
    if file == "-":
        yield sys.stdin.buffer, "standard input", _size(sys.stdin.buffer)
        return
    with Path(file).open("rb") as source:
        yield source, file, _size(source)


def _size(source: IO[bytes]) -> int:
    with suppress(OSError):
        found = os.fstat(source.fileno())
        return found.st_size if stat.S_ISREG(found.st_mode) else 0
    return 0


def record_of(given: dict[str, Any], now_ms: int) -> FlowRecord:
    """Builds a flow record from option values in their JSON representation. Raises BadParameter or InvalidArgument."""
    from rocinante.flows.key import BACKEND_NAME_HINT
    from rocinante.formats.flow_json import record_from_json

    if "source" not in given:
        raise typer.BadParameter("specify a flow with --protocol, --source and --destination, or specify FILE (- for standard input)")
    try:
        return record_from_json(given, "", now_ms)
    except InvalidArgument as error:
        field, problem = error.field.removeprefix("."), error.message.removeprefix(f"{error.field}: ")
        problem = problem.replace(BACKEND_NAME_HINT, "for a name, use --backend-name")
        raise InvalidArgument(option_of(field), problem) from None


def records_of(source: IO[bytes], name: str, given: dict[str, Any], now_ms: int) -> Iterator[FlowRecord]:
    """Yields the flow records in a file. `option_fields` supplies defaults in their JSON representation. Raises
    InvalidArgument or OSError."""
    from rocinante.formats.flow_json import record_from_json

    for where, flow in flows_of(source, name, now_ms):
        yield record_from_json(_with_defaults(flow, given, now_ms), where, now_ms)


def _with_defaults(flow: dict[str, Any], given: dict[str, Any], now_ms: int) -> dict[str, Any]:
    """Returns a flow with option values filled in for missing fields and for a deadline that has passed."""
    said = {name: value for name, value in flow.items() if value is not None}
    deadline_ms = said.get("deadline_ms")
    if "deadline_ms" in given and isinstance(deadline_ms, int) and deadline_ms <= now_ms:
        del said["deadline_ms"]
    return given | said


def write_one(ctx: typer.Context, record: FlowRecord, origin: str, until: str) -> None:
    with settings(ctx).client() as client:
        index = client.flows.put(record, origin=origin, until=until).index
        expiry = ExpiryCheck(client)
        expiry.add([record])
    _report(ctx, 1, index, expiry)


def write_file(ctx: typer.Context, file: str, given: dict[str, Any], origin: str, until: str, now_ms: int) -> None:
    """Writes the flows in a file to the cluster and prints their count, even if the command is interrupted or fails
    partway."""
    from rocinante.client.flow_barrier import check_until

    check_until(until)
    written = 0
    with opened(file) as (source, name, size), settings(ctx).client() as client, ending_by_signal():
        expiry = ExpiryCheck(client)
        # A pipe may be slow, so each flow is sent within the linger time even if no other flow follows.
        at_once, linger_s = (_RECORDS_AT_ONCE, 0.0) if size else (1, _LINGER_S)
        writer = client.flows.writer(origin=origin, linger_s=linger_s, when_unavailable="fail")
        try:
            with progress("writing") as advance, writer:
                for records in groups_of(records_of(source, name, given, now_ms), at_once):
                    writer.put(records)
                    written += len(records)
                    expiry.add(records)
                    if size:
                        advance(source.tell(), size)
                index = finish(writer, until).index
        except BaseException:
            if acknowledged := writer.counters.acknowledged:
                complain(f"aborted: at least {acknowledged:,} flows were written")
            raise
    _report(ctx, written, index, expiry)


def groups_of(records: Iterator[FlowRecord], size: int) -> Iterator[list[FlowRecord]]:
    """Yields lists of up to `size` records. On invalid input, yields the preceding records before raising the error."""
    some: list[FlowRecord] = []
    try:
        for record in records:
            some.append(record)
            if len(some) == size:
                yield some
                some = []
    except InvalidArgument:
        if some:
            yield some
        raise
    if some:
        yield some


def _report(ctx: typer.Context, written: int, index: int, expiry: ExpiryCheck) -> None:
    """Prints the result of `flow put`.

    Expired flows are counted separately, because readers never see them. Raises Exit only if clock skew caused the
    expiry, since past deadlines in a file are expected."""
    ended = expiry.expired
    past = f"; {ended} had already expired and will not be listed" if ended else ""
    if ended and not expiry.by_skew:
        past += " (use --ttl to set a new deadline)"
    text = f"wrote {written} at log index {index}{past}" if written else "no flows to write"
    answer(ctx, {"records": written, "index": index} | ({"ended": ended} if ended else {}), text)
    if expiry.by_skew:
        complain(expiry.skew_problem())
        raise typer.Exit(EXIT_FAILED)


def finish(writer: FlowWriter, until: str) -> PutFlowsResult:
    """Waits until all flows are written, retrying as long as the writer makes progress. Raises the same errors as
    `FlowWriter.barrier`."""
    while True:
        before = writer.counters.acknowledged
        try:
            return writer.barrier(until)
        except OutcomeUnknown:
            if writer.counters.acknowledged == before:
                raise


def flows_of(source: IO[bytes], name: str, now_ms: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the location and JSON representation of each flow in the input. Raises OSError, or InvalidArgument with
    the line number."""
    values = _Values(name)
    for number, line in _lines(source, name):
        if line.startswith("<"):
            problem = "must be JSON or `conntrack -L` output without -o xml (XML lacks ICMP identifiers)"
            raise InvalidArgument(f"{name}:{number}", problem)
        if not values.is_open and line.startswith("{") and (value := _value(line)) is not None:
            yield from values.flows(value, f"{name}:{number}")
        elif values.is_open or not is_line(line):
            yield from values.take(number, line)
        elif (flow := flow_of_line(line, f"{name}:{number}", now_ms)) is not None:
            yield f"{name}:{number}", flow
    values.end()


def _lines(source: IO[bytes], name: str) -> Iterator[tuple[int, str]]:
    """Yields the line number and stripped text of each non-empty line."""
    begin = source.peek(2)[:2] if isinstance(source, io.BufferedReader) else b""
    text = io.TextIOWrapper(source, _MARKS.get(begin, "utf-8-sig"))
    number = 0
    try:
        while line := text.readline(_VALUE_CHARS_MAX + 1):
            number += 1
            if len(line) > _VALUE_CHARS_MAX:
                raise InvalidArgument(f"{name}:{number}", f"the line is longer than {_VALUE_CHARS_MAX} characters")
            if line := line.strip().lstrip(_RECORD_SEPARATOR):
                yield number, line
    except UnicodeDecodeError as error:  # `object` holds the bytes that were read ahead
        number += 1 + error.object.count(b"\n", 0, error.start)
        raise InvalidArgument(f"{name}:{number}", "is neither UTF-8 nor UTF-16 with a byte-order mark") from None
    except UnicodeError as error:
        raise InvalidArgument(name, f"is not valid UTF-16 ({error})") from None
    finally:
        text.detach()


class _Values:
    """An incremental parser for JSON values that span several lines. It yields each element of a list as soon as it is
    complete."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lists = 0
        """1 while inside a list that started on an earlier line, otherwise 0."""
        self._parts: list[str] = []
        self._chars = self._depth = self._first = 0

    @property
    def is_open(self) -> bool:
        """Whether a JSON value has started but is not yet complete."""
        return bool(self._lists or self._parts)

    def take(self, number: int, line: str) -> Iterator[tuple[str, dict[str, Any]]]:
        if not self._parts:
            self._first = number
            if self._lists and line.rstrip(",") == "]":
                self._lists = 0
                return
            if not self._lists and line.startswith("[") and _depth(line) > 0:
                self._lists, line = 1, line[1:].strip()
                if not line:
                    return
        self._parts.append(line)
        self._chars += len(line)
        self._depth += _depth(line)
        if self._chars > _VALUE_CHARS_MAX:
            raise InvalidArgument(self._where, f"is a JSON value longer than {_VALUE_CHARS_MAX} characters")
        if self._depth <= 0:
            yield from self._finish()

    def end(self) -> None:
        """Marks the end of the input. Raises InvalidArgument if a value is incomplete."""
        if self.is_open:
            raise InvalidArgument(self._where, "is not valid JSON (the value that starts here is incomplete)")

    @property
    def _where(self) -> str:
        return f"{self._name}:{self._first}"

    def _finish(self) -> Iterator[tuple[str, dict[str, Any]]]:
        text = "\n".join(self._parts)
        if self._lists:
            if self._depth < 0:  # the list also ends on this line
                self._lists, text = 0, text.rstrip(",").rstrip().removesuffix("]")
            text = f"[{text.strip().strip(',')}]"
        self._parts, self._chars, self._depth = [], 0, 0
        try:
            value = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(self._where, f"is not valid JSON ({_problem(error)}): {text[:_SHOWN_CHARS]!r}") from None
        yield from self.flows(value, self._where)

    def flows(self, value: Any, where: str) -> Iterator[tuple[str, dict[str, Any]]]:
        """Yields the flows in a JSON value. Raises InvalidArgument for other content, including DELETE and EXPIRE watch
        events."""
        if isinstance(value, list):
            for number, one in enumerate(value):
                yield from self.flows(one, f"{where}[{number}]" if len(value) > 1 else where)
        elif not isinstance(value, dict):
            raise InvalidArgument(where, "must be a JSON object")
        elif isinstance(value.get("flows"), list):
            yield from self.flows(value["flows"], where)
        elif "type" in value and "protocol" not in value:
            if value["type"] not in ("RESET", "SYNCED"):
                raise InvalidArgument(where, f"is a {value['type']} watch event: only flows can be written")
        else:
            yield where, value


def _value(line: str) -> Any:
    """Parses a line that holds a complete JSON value. Returns None if it is incomplete or invalid."""
    try:
        return json.loads(line)
    except (ValueError, RecursionError):
        return None


def _depth(line: str) -> int:
    """Returns the number of opening minus closing brackets in a line, ignoring those in strings."""
    bare = _STRING.sub("", line)
    return bare.count("{") + bare.count("[") - bare.count("}") - bare.count("]")


def _problem(error: Exception) -> str:
    return error.msg if isinstance(error, json.JSONDecodeError) else str(error)
