"""CLI output: human-readable tables, JSON, YAML and CSV, and one-line errors on standard error.

All commands follow these rules:

- Colors are used only on a terminal, and never if NO_COLOR is set (no-color.org).
- Without a terminal, a table is plain text with one line per row, never truncated or wrapped. A narrow terminal hides
  optional columns.
- JSON is UTF-8 regardless of the locale.
- Keys and values may contain any bytes. Unprintable characters are escaped in tables and in JSON so that a terminal
  cannot interpret them as control sequences.
- If the reader closes the pipe (`| head`), the command exits silently with status 0.
- With `-o csv`, standard output contains only the table, and all other text goes to standard error.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import sys
import textwrap
import time
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import StrEnum
from functools import partial
from itertools import islice, zip_longest
from operator import attrgetter
from types import MappingProxyType
from typing import IO, Any, Final, NamedTuple, NoReturn

import typer

from rocinante.cli.csv_format import csv_line
from rocinante.errors import RocinanteError

_PLAIN_WIDTH = 32_000
_GAP = 2
_WHOLE_WIDTH: Final = 47
"""Cells up to this width are never wrapped. It fits an IPv6 address with a port."""
_ROWS_AT_ONCE: Final = 500
"""Number of table rows that are formatted and written as one batch."""
_OBEYED: Final = frozenset({"Cc", "Cf", "Zl", "Zp"})
"""Unicode categories of invisible characters that affect terminal output."""


class Output(StrEnum):
    """The output formats that `-o` accepts."""

    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    YAML = "yaml"
    CSV = "csv"


_form = Output.TABLE


def write_documents_as(output: Output) -> None:
    """Sets the process-wide format for all subsequent documents and tables. Each `-o` option calls it."""
    global _form
    _form = output


def _is_terminal(stream: IO[str]) -> bool:
    return stream.isatty()


def styled(text: str, code: str, stream: IO[str] | None = None) -> str:
    """Wraps text in an ANSI style: 1 bold, 2 gray, 31 red, 36 cyan. Returns it unchanged if the stream is not a
    terminal, or if the style is a color and NO_COLOR is set."""
    is_colour = code not in ("1", "2")
    if not _is_terminal(stream or sys.stdout) or (is_colour and os.environ.get("NO_COLOR")):
        return text
    return f"\x1b[{code}m{text}\x1b[0m"


def write(data: bytes | str) -> None:
    """Writes data to standard output without escaping, and flushes it."""
    raw = data.encode("utf-8", "surrogateescape") if isinstance(data, str) else data
    try:
        sys.stdout.flush()
        sys.stdout.buffer.write(raw)
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        reader_gone()


def reader_gone() -> NoReturn:
    """Exits silently after the reader closed standard output. Redirects the stream to /dev/null so that the
    interpreter's final flush does not fail."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, sys.stdout.fileno())
    os.close(null)
    raise typer.Exit(0)


def say_json(value: Any, *, line: bool = False) -> None:
    """Prints one document as JSON, or as YAML with `-o yaml`. If `line` is true, the document is part of a stream, and
    JSON is printed on one line."""
    if _form is Output.YAML:
        write(("---\n" if line else "") + _yaml(value))
    else:
        write(_json(value, indent=None if line else 2) + "\n")


def say_json_list(items: Iterable[Any]) -> None:
    """Prints a JSON or YAML list, streaming each item as it becomes available."""
    if _form is Output.YAML:
        is_empty = True
        for item in items:
            write(_yaml([item]))
            is_empty = False
        if is_empty:
            write(_yaml([]))
        return
    before = "[\n  "
    for item in items:
        write(before + _json(item, indent=2).replace("\n", "\n  "))
        before = ",\n  "
    write("[]\n" if before.startswith("[") else "\n]\n")


def _strange(text: str) -> set[str]:
    """Returns the characters in `text` that a terminal would interpret or hide, such as control characters and
    bidirectional marks."""
    return {c for c in set(text) if not c.isprintable() and unicodedata.category(c) in _OBEYED and c != "\n"}


def _yaml(value: Any) -> str:
    """Encodes a value as YAML with the same content as the JSON output. Non-ASCII text is kept, unless it contains
    control characters, in which case the whole document is escaped to ASCII."""
    import yaml

    value = json.loads(_json(value, indent=None))
    dump = partial(yaml.dump, Dumper=getattr(yaml, "CSafeDumper", yaml.SafeDumper), sort_keys=False, width=_PLAIN_WIDTH)
    text = str(dump(value, allow_unicode=True))
    return str(dump(value)) if _strange(text) else text


def _json(value: Any, *, indent: int | None) -> str:
    """Encodes a value as JSON, additionally escaping only the characters that a terminal would interpret or hide. A
    JSON parser restores them."""
    text = json.dumps(value, ensure_ascii=False, indent=indent)
    if strange := _strange(text):
        text = text.translate({ord(c): json.dumps(c)[1:-1] if c != "\x7f" else "\\u007f" for c in strange})
    return text.encode("utf-8", "replace").decode()


Columns = Mapping[str, str | Callable[[Any], Any]]
"""Maps a column title to the attribute name or function that produces the cell for an item."""


class Table(NamedTuple):
    """A human-readable table. Cells are printed as text with unprintable characters escaped, and numeric columns are
    right-aligned."""

    columns: Sequence[str]
    rows: Iterable[Sequence[Any]]
    right: Collection[str] = ()
    """Additional columns to right-align."""
    spare: Sequence[str] = ()
    """Columns to hide on a narrow terminal, in this order."""
    empty: str = ""
    """Message to print instead of an empty table. If "", the header row is printed."""
    notes: Iterable[str] = ()
    """Lines to print after the table."""
    export: Table | None = None
    """Table to print for `-o csv`, with exact instead of rounded or truncated values. If None, the displayed cells are
    used."""

    @classmethod
    def of_documents(cls, documents: Iterable[Mapping[str, Any]], columns: Sequence[str]) -> Table:
        """Builds a table with one row per JSON object, using `columns` as the member names."""
        return cls(columns, ([document.get(name) for name in columns] for document in documents))

    @classmethod
    def of(cls, items: Iterable[Any], columns: Columns, **more: Any) -> Table:
        """Builds a table with one row per item, computing each cell as `columns` specifies."""
        cells = [attrgetter(how) if isinstance(how, str) else how for how in columns.values()]
        return cls(tuple(columns), ([cell(item) for cell in cells] for item in items), **more)


def show(table: Table, *before: str) -> None:
    """Prints `heading_lines` and then a table, streaming its rows.

    The first batch of rows determines the column widths. A wider cell in a later row widens its column from that row
    on."""
    say(*before)
    if _form is Output.CSV:
        print_csv(table.export or _without_placeholders(table))
        say(*table.notes)
        return
    columns, source = table.columns, iter(table.rows)
    first = list(islice(source, _ROWS_AT_ONCE))
    if not first and table.empty:
        say(table.empty)
        return
    is_terminal = _is_terminal(sys.stdout) and _form is not Output.WIDE
    room = shutil.get_terminal_size().columns if is_terminal else _PLAIN_WIDTH
    widths = [max(_width(_cell(cell)) for cell in cells) for cells in zip(columns, *first, strict=True)]
    kept = _that_fit(columns, widths, table.spare, room)
    widths = [widths[number] for number in kept]
    numbers = [
        columns[at] in table.right or (bool(first) and all(isinstance(row[at], int | float) for row in first))
        for at in kept
    ]
    _fold(widths, room)
    lines = [styled(_line([columns[number] for number in kept], widths, numbers), "1")]
    batch = first
    while batch or lines:
        for row in batch:
            cells = [_cell(row[number]) for number in kept]
            lines += _folded(cells, widths, numbers) if is_terminal else [_line(cells, widths, numbers)]
        write("\n".join(lines) + "\n")
        lines = []
        batch = list(islice(source, _ROWS_AT_ONCE))
    if is_terminal and (missing := [title for at, title in enumerate(columns) if at not in kept]):
        write(styled(f"hidden columns: {', '.join(missing)} (use -o wide)", "2") + "\n")
    say(*table.notes)


def print_csv(table: Table) -> None:
    """Prints a table as CSV: the header line, then the rows as they become available."""
    rows = iter(table.rows)
    text = csv_line(table.columns)
    while text := text + "".join(map(csv_line, islice(rows, _ROWS_AT_ONCE))):
        write(text)
        text = ""


def _without_placeholders(table: Table) -> Table:
    """Converts a human-readable table for CSV output. Titles become lowercase names, and the `-` placeholder becomes an
    empty field."""
    names = [title.lower().replace(" ", "_") for title in table.columns]
    return Table(names, ([None if cell == "-" else cell for cell in row] for row in table.rows))


def screen_table(
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    right: Collection[str],
    spare: Sequence[str] = (),
    last: int = 0,
    styles: Mapping[str, str] = MappingProxyType({}),
) -> list[str]:
    """Formats a table as lines that fit the terminal width.

    The last column is truncated if necessary, but optional columns are hidden first to leave it `last_column_width`
    characters. `styles` maps cell texts to ANSI styles."""
    width = shutil.get_terminal_size().columns
    widths = [max(map(_width, cells)) for cells in zip(columns, *rows, strict=True)]
    kept = _that_fit(columns, [*widths[:-1], min(widths[-1], last)], spare, width)
    widths, numbers = [widths[at] for at in kept], [columns[at] in right for at in kept]
    room = max(width - sum(widths[:-1]) - _GAP * (len(kept) - 1), 1)
    widths[-1] = min(widths[-1], room)
    lines = []
    for row in (columns, *rows):
        *cells, end = (shown(row[at]) for at in kept)
        cells.append(end if _width(end) <= room else end[: room - 1] + "…")
        lines.append(_line(cells, widths, numbers, styles))
    return [styled(lines[0], "1"), *lines[1:]]


def redraw(lines: Iterable[str]) -> None:
    """Redraws the terminal screen in place. Raises OSError if the terminal has been closed."""
    sys.stdout.write("\x1b[H" + "".join(f"{line}\x1b[K\n" for line in lines).removesuffix("\n") + "\x1b[J")
    sys.stdout.flush()


def _cell(value: Any) -> str:
    return shown(value) if isinstance(value, str) else str(value)


def _fold(widths: list[int], room: int) -> None:
    """Narrows wide columns in place until a row fits the terminal. Addresses are never wrapped, so a row may remain too
    wide."""
    while (excess := sum(widths) + _GAP * (len(widths) - 1) - room) > 0 and max(widths) > _WHOLE_WIDTH:
        at = widths.index(max(widths))
        widths[at] = max(_WHOLE_WIDTH, widths[at] - excess)


def _folded(cells: Sequence[str], widths: list[int], numbers: Sequence[bool]) -> list[str]:
    """Formats a row for a terminal, wrapping long cells onto additional lines."""
    if all(len(cell) <= max(width, _WHOLE_WIDTH) for cell, width in zip(cells, widths, strict=True)):
        return [_line(cells, widths, numbers)]
    parts = [textwrap.wrap(cell, max(width, _WHOLE_WIDTH)) for cell, width in zip(cells, widths, strict=True)]
    return [_line(line, widths, numbers) for line in zip_longest(*parts, fillvalue="")]


def _line(
    cells: Sequence[str], widths: list[int], numbers: Sequence[bool], styles: Mapping[str, str] = MappingProxyType({})
) -> str:
    """Formats cells as one aligned line. Updates `widths` for any cell that does not fit its column."""
    padded = []
    for at, cell in enumerate(cells):
        width = _width(cell)
        widths[at] = max(widths[at], width)
        gap = " " * (widths[at] - width)
        text = styled(cell, styles[cell]) if cell in styles else cell
        padded.append(gap + text if numbers[at] else text + gap)
    return (" " * _GAP).join(padded).rstrip()


def _width(text: str) -> int:
    """Returns the number of terminal columns that `text` occupies."""
    if text.isascii():
        return len(text)
    return sum(0 if unicodedata.combining(c) else 1 + (unicodedata.east_asian_width(c) in "WF") for c in text)


def _that_fit(columns: Sequence[str], widths: Sequence[int], spare: Sequence[str], width: int) -> list[int]:
    """Returns the indexes of the columns that remain after hiding optional ones to fit `width`."""
    kept = dict(enumerate(widths))
    for title in spare:
        if sum(kept.values()) + _GAP * (len(kept) - 1) <= width:
            break
        kept.pop(columns.index(title), None)
    return list(kept)


def say(*lines: str) -> None:
    """Prints lines of text with unprintable characters escaped. With `-o csv`, they go to standard error."""
    if _form is not Output.CSV:
        write("".join(f"{shown(line)}\n" for line in lines))
        return
    with suppress(BrokenPipeError):
        sys.stderr.write("".join(f"{shown(line)}\n" for line in lines if line))


def complain(text: str) -> None:
    """Prints a message as one line on standard error, prefixed with the program name."""
    line = " ".join(part.strip() for part in text.splitlines() if part.strip())
    with suppress(BrokenPipeError):
        print(styled("rocinante: ", "1;31", sys.stderr) + shown(line), file=sys.stderr, flush=True)


def shown(value: bytes | str) -> str:
    """Returns text that is safe to print on a terminal: bytes are decoded as UTF-8, and unprintable characters are
    escaped."""
    text = value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else value
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape", "backslashreplace").decode() for c in text)


_CELL_CHARACTERS_MAX: Final = 100


def value_cell(value: bytes) -> str:
    """Formats a value as a single-line table cell, truncating it if it is long."""
    text = shown(value[: _CELL_CHARACTERS_MAX * 4])
    return text if len(text) <= _CELL_CHARACTERS_MAX else text[: _CELL_CHARACTERS_MAX - 1] + "…"


def amount(number: float, step: int = 1000, units: Sequence[str] = ("", " k", " M", " G", " T", " P")) -> str:
    """Formats a number with three significant digits and a unit, such as 7.5, 980, 1.25 k or 43 M. Each unit is `step`
    times the previous one."""
    for unit in units[:-1]:
        if number < step - 0.5:
            return f"{number:.3g}{unit}"
        number /= step
    return f"{number:.3g}{units[-1]}"


def duration(milliseconds: int) -> str:
    """Formats a duration as approximate human-readable text. A negative value means never and is shown as `-`."""
    if milliseconds < 0:
        return "-"
    if milliseconds < 1000:
        return f"{milliseconds} ms"
    seconds = milliseconds // 1000
    for unit, size in (("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= size * 2:
            return f"{seconds // size} {unit}"
    return f"{seconds} s"


@contextmanager
def progress(what: str) -> Iterator[Callable[..., None]]:
    """Shows a progress bar on standard error if that is a terminal.

    Yields an update function that takes the completed and total amounts (0 if the total is unknown). Both are in bytes,
    unless the caller also passes the current activity and a rate text."""
    if not sys.stderr.isatty():
        yield lambda *_: None
        return
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    columns = (TextColumn("{task.description}"), BarColumn(), TextColumn("{task.fields[rate]}"), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task, active = bar.add_task(what, total=None, rate=""), [what]

        def advance(done: float, total: float, now: str = what, rate: str | None = None) -> None:
            if now != active[0]:
                active[0] = now
                bar.reset(task)
            text = f"{amount(done)}B" if rate is None else rate
            bar.update(task, description=now, completed=done, total=total or None, rate=text)

        yield advance


@contextmanager
def ending_by_signal() -> Iterator[None]:
    """Turns SIGTERM into SystemExit within the context, so that the command can report its progress as it does on
    Ctrl-C."""

    def end(number: int, _frame: object) -> NoReturn:
        raise SystemExit(128 + number)

    before = signal.signal(signal.SIGTERM, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def refuse_csv() -> None:
    """Raises BadParameter if the format is CSV, which cannot represent output that continues until Ctrl-C."""
    if _form is Output.CSV:
        raise typer.BadParameter("csv supports only a single table; use json for continuous output", param_hint="'--output'")


INTERVAL_S: Final = 2.0
_CLEAR: Final = "\x1b[H\x1b[2J"


def again_and_again(
    look: Callable[[], Callable[[], None]],
    interval_s: float = INTERVAL_S,
    *,
    for_programs: bool = False,
    wait: Callable[[float], object] | None = None,
) -> None:
    """Refreshes a command's output periodically until Ctrl-C. On a terminal it is redrawn in place; otherwise each
    update is appended.

    `poll` queries the cluster and returns a function that prints the result. Errors are printed and the loop continues,
    because operators use this during outages. If `is_structured` is true, the updates are documents and no blank line
    separates them. `wait` sleeps between updates and may raise an exception to end the loop."""
    refuse_csv()
    is_terminal = sys.stdout.isatty()
    with suppress(KeyboardInterrupt):
        while True:
            try:
                show = look()
            except RocinanteError as error:
                show = partial(complain, error.message)
            if is_terminal:
                write(_CLEAR)
            show()
            if not (is_terminal or for_programs):
                say("")
            (wait or time.sleep)(interval_s)
