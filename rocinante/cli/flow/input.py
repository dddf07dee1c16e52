"""The input of `rocinante flow put`: the flow of its options, or those of a file or standard input, for which the
options are defaults. They are read while they arrive: the output of this program and its REST API, JSON from other
programs, and the table of `conntrack -L`.

JSON may be one flow a line, a list of flows, or an object with such a list as `flows` (an answer of `GET /v1/flows`, an
event of `flow watch`). It may be indented, and several values may follow each other. The text is UTF-8 or, with a
byte-order mark, UTF-16, with any line ends.
"""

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
"""The most characters of one JSON value that is no list of flows across lines. An answer with FLOW_LIST_RECORDS_MAX
flows has some 10 MB."""
assert _VALUE_CHARS_MAX // FLOW_LIST_RECORDS_MAX > 4096
_STRING: Final = re.compile(r'"(?:[^"\\]|\\.)*"')
_MARKS: Final = {b"\xff\xfe": "utf-16", b"\xfe\xff": "utf-16"}
_RECORD_SEPARATOR: Final = "\x1e"
"""Begins each value of a JSON text sequence (RFC 7464)."""
_SHOWN_CHARS: Final = 60
_RECORDS_AT_ONCE: Final = 4096
"""Flows of a file that go to the cluster together."""
_LINGER_S: Final = 0.1
"""How long a flow of a pipe waits for others that go with it."""


@contextmanager
def opened(file: str) -> Iterator[tuple[IO[bytes], str, int]]:
    """A file, or standard input for `-`: its content, its name, and its size in bytes (0: not known). Raises
    OSError."""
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
    """The flow that the options describe, in JSON's form. Raises BadParameter, InvalidArgument."""
    from rocinante.flows.key import BACKEND_NAME_HINT
    from rocinante.formats.flow_json import record_from_json

    if "source" not in given:
        raise typer.BadParameter("describe a flow by --protocol, --source and --destination, or give FILE (or -)")
    try:
        return record_from_json(given, "", now_ms)
    except InvalidArgument as error:
        field, problem = error.field.removeprefix("."), error.message.removeprefix(f"{error.field}: ")
        problem = problem.replace(BACKEND_NAME_HINT, "for a name, use --backend-name")
        raise InvalidArgument(option_of(field), problem) from None


def records_of(source: IO[bytes], name: str, given: dict[str, Any], now_ms: int) -> Iterator[FlowRecord]:
    """The flows of a file. `given` has the options in JSON's form. Raises InvalidArgument, OSError."""
    from rocinante.formats.flow_json import record_from_json

    for where, flow in flows_of(source, name, now_ms):
        yield record_from_json(_with_defaults(flow, given, now_ms), where, now_ms)


def _with_defaults(flow: dict[str, Any], given: dict[str, Any], now_ms: int) -> dict[str, Any]:
    """Uses the options for fields that the flow leaves out, and for a deadline that has passed."""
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
    """Writes the flows of a file and prints their number, also when the command is ended or fails half-way."""
    from rocinante.client.flow_barrier import check_until

    check_until(until)
    written = 0
    with opened(file) as (source, name, size), settings(ctx).client() as client, ending_by_signal():
        expiry = ExpiryCheck(client)
        # A pipe may be slow, so each of its flows is sent within the time, whether another one follows or not.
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
                complain(f"ended early: at least {acknowledged:,} flows are written")
            raise
    _report(ctx, written, index, expiry)


def groups_of(records: Iterator[FlowRecord], size: int) -> Iterator[list[FlowRecord]]:
    """Lists of so many records. Where the input has a mistake, those before it come first."""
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
    """Print the result. Expired flows are counted separately, since no reader sees them. Raises Exit if the cluster's
    clock is the cause; old deadlines in a file are expected."""
    ended = expiry.expired
    past = f"; of {ended} the deadline was past, so they are not shown" if ended else ""
    if ended and not expiry.by_skew:
        past += " (--ttl gives them another)"
    text = f"wrote {written} at log index {index}{past}" if written else "there was no flow to write"
    answer(ctx, {"records": written, "index": index} | ({"ended": ended} if ended else {}), text)
    if expiry.by_skew:
        complain(expiry.skew_problem())
        raise typer.Exit(EXIT_FAILED)


def finish(writer: FlowWriter, until: str) -> PutFlowsResult:
    """Waits until all flows are written, as long as the writer makes progress. Raises as `FlowWriter.barrier`."""
    while True:
        before = writer.counters.acknowledged
        try:
            return writer.barrier(until)
        except OutcomeUnknown:
            if writer.counters.acknowledged == before:
                raise


def flows_of(source: IO[bytes], name: str, now_ms: int) -> Iterator[tuple[str, dict[str, Any]]]:
    """(place, flow in JSON's form) of each flow. Raises InvalidArgument naming the line, OSError."""
    values = _Values(name)
    for number, line in _lines(source, name):
        if line.startswith("<"):
            problem = "is neither JSON nor what `conntrack -L` prints without -o xml (that has no identifiers of ICMP)"
            raise InvalidArgument(f"{name}:{number}", problem)
        if not values.is_open and line.startswith("{") and (value := _value(line)) is not None:
            yield from values.flows(value, f"{name}:{number}")
        elif values.is_open or not is_line(line):
            yield from values.take(number, line)
        elif (flow := flow_of_line(line, f"{name}:{number}", now_ms)) is not None:
            yield f"{name}:{number}", flow
    values.end()


def _lines(source: IO[bytes], name: str) -> Iterator[tuple[int, str]]:
    """(number, stripped text) of each line that is not empty."""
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
    except UnicodeDecodeError as error:  # `object` has the bytes that were read ahead
        number += 1 + error.object.count(b"\n", 0, error.start)
        raise InvalidArgument(f"{name}:{number}", "is neither UTF-8 nor UTF-16 with a byte-order mark") from None
    except UnicodeError as error:
        raise InvalidArgument(name, f"is no UTF-16 ({error})") from None
    finally:
        text.detach()


class _Values:
    """Joins JSON values that span several lines. The elements of a list are returned as soon as each is complete."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lists = 0
        """1 within a list that began on an earlier line."""
        self._parts: list[str] = []
        self._chars = self._depth = self._first = 0

    @property
    def is_open(self) -> bool:
        """Whether a value has begun and not ended."""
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
            raise InvalidArgument(self._where, f"is a value of more than {_VALUE_CHARS_MAX} characters")
        if self._depth <= 0:
            yield from self._finish()

    def end(self) -> None:
        """Ends the input. Raises InvalidArgument when a value is cut off."""
        if self.is_open:
            raise InvalidArgument(self._where, "is not JSON (what begins here does not end)")

    @property
    def _where(self) -> str:
        return f"{self._name}:{self._first}"

    def _finish(self) -> Iterator[tuple[str, dict[str, Any]]]:
        text = "\n".join(self._parts)
        if self._lists:
            if self._depth < 0:  # the list's end is on the last line, too
                self._lists, text = 0, text.rstrip(",").rstrip().removesuffix("]")
            text = f"[{text.strip().strip(',')}]"
        self._parts, self._chars, self._depth = [], 0, 0
        try:
            value = json.loads(text)
        except (ValueError, RecursionError) as error:
            raise InvalidArgument(self._where, f"is not JSON ({_problem(error)}): {text[:_SHOWN_CHARS]!r}") from None
        yield from self.flows(value, self._where)

    def flows(self, value: Any, where: str) -> Iterator[tuple[str, dict[str, Any]]]:
        """The flows in a JSON value. Raises InvalidArgument, also for an event of a watch that has no flow."""
        if isinstance(value, list):
            for number, one in enumerate(value):
                yield from self.flows(one, f"{where}[{number}]" if len(value) > 1 else where)
        elif not isinstance(value, dict):
            raise InvalidArgument(where, "must be a JSON object")
        elif isinstance(value.get("flows"), list):
            yield from self.flows(value["flows"], where)
        elif "type" in value and "protocol" not in value:
            if value["type"] not in ("RESET", "SYNCED"):
                raise InvalidArgument(where, f"is an event {value['type']} of a watch: only flows can be put")
        else:
            yield where, value


def _value(line: str) -> Any:
    """The value of a line that is whole; None: it is incomplete or wrong."""
    try:
        return json.loads(line)
    except (ValueError, RecursionError):
        return None


def _depth(line: str) -> int:
    """Opening brackets in a line, less the closing ones."""
    bare = _STRING.sub("", line)
    return bare.count("{") + bare.count("[") - bare.count("}") - bare.count("]")


def _problem(error: Exception) -> str:
    return error.msg if isinstance(error, json.JSONDecodeError) else str(error)
