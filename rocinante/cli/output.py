"""The command's output: tables for people, JSON, YAML or CSV for programs, and errors as one line on standard error.

Contract: colours only on a terminal, and never with NO_COLOR (no-color.org). Without a terminal a table is plain text,
one line a row, never cut or wrapped; a narrow terminal gets fewer columns of the wide tables. JSON is UTF-8 whatever
the locale. Keys and values may have any bytes: unprintable ones are escaped, in tables and in JSON, so that no terminal
takes them for a command. If the reader has gone away (`| head`), the command ends quietly with status 0. With
`-o csv`, standard output has only the table, and all other text goes to standard error.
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
"""A cell up to this width is never folded: an IPv6 address with its port."""
_ROWS_AT_ONCE: Final = 500
"""Rows of a table that are formatted together."""
_OBEYED: Final = frozenset({"Cc", "Cf", "Zl", "Zp"})
"""Unicode's categories of invisible characters that control the output."""


class Output(StrEnum):
    """`-o`."""

    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    YAML = "yaml"
    CSV = "csv"


_form = Output.TABLE


def write_documents_as(output: Output) -> None:
    """Sets the form of all documents and tables from now on. The command line calls it for each `-o`."""
    global _form
    _form = output


def _is_terminal(stream: IO[str]) -> bool:
    return stream.isatty()


def styled(text: str, code: str, stream: IO[str] | None = None) -> str:
    """Text with a style of ANSI terminals: 1 bold, 2 grey, 31 red, 36 cyan. Plain without a terminal, and with NO_COLOR
    where the style is a colour."""
    is_colour = code not in ("1", "2")
    if not _is_terminal(stream or sys.stdout) or (is_colour and os.environ.get("NO_COLOR")):
        return text
    return f"\x1b[{code}m{text}\x1b[0m"


def write(data: bytes | str) -> None:
    """Writes bytes to standard output unchanged, and flushes them."""
    raw = data.encode("utf-8", "surrogateescape") if isinstance(data, str) else data
    try:
        sys.stdout.flush()
        sys.stdout.buffer.write(raw)
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        reader_gone()


def reader_gone() -> NoReturn:
    """Ends quietly after the reader of standard output has gone away, and keeps the interpreter from flushing to it."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, sys.stdout.fileno())
    os.close(null)
    raise typer.Exit(0)


def say_json(value: Any, *, line: bool = False) -> None:
    """Prints one document, in JSON or, with `-o yaml`, in YAML. `line`: it is one of a stream, in JSON on one line."""
    if _form is Output.YAML:
        write(("---\n" if line else "") + _yaml(value))
    else:
        write(_json(value, indent=None if line else 2) + "\n")


def say_json_list(items: Iterable[Any]) -> None:
    """Prints one list, with each item as soon as it comes."""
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
    """Characters that a terminal would obey or hide: controls, and marks that change the writing direction."""
    return {c for c in set(text) if not c.isprintable() and unicodedata.category(c) in _OBEYED and c != "\n"}


def _yaml(value: Any) -> str:
    """The same values as in JSON. Text as it is, but all in ASCII where a character of it is strange."""
    import yaml

    value = json.loads(_json(value, indent=None))
    dump = partial(yaml.dump, Dumper=getattr(yaml, "CSafeDumper", yaml.SafeDumper), sort_keys=False, width=_PLAIN_WIDTH)
    text = str(dump(value, allow_unicode=True))
    return str(dump(value)) if _strange(text) else text


def _json(value: Any, *, indent: int | None) -> str:
    """Escapes only characters that a terminal would obey or hide; a JSON parser decodes them again."""
    text = json.dumps(value, ensure_ascii=False, indent=indent)
    if strange := _strange(text):
        text = text.translate({ord(c): json.dumps(c)[1:-1] if c != "\x7f" else "\\u007f" for c in strange})
    return text.encode("utf-8", "replace").decode()


Columns = Mapping[str, str | Callable[[Any], Any]]
"""Title → an attribute of an item, or a function of it."""


class Table(NamedTuple):
    """Rows for people. Cells are shown as text, with all unprintable characters escaped. Columns of numbers are aligned
    to the right."""

    columns: Sequence[str]
    rows: Iterable[Sequence[Any]]
    right: Collection[str] = ()
    """Further columns that are aligned to the right."""
    spare: Sequence[str] = ()
    """Columns that a narrow terminal leaves out, the first one first."""
    empty: str = ""
    """The text in place of an empty table; "": the titles."""
    notes: Iterable[str] = ()
    """Lines after the table."""
    export: Table | None = None
    """The table for `-o csv`, with exact values instead of rounded or shortened ones. None: the cells as shown."""

    @classmethod
    def of_documents(cls, documents: Iterable[Mapping[str, Any]], columns: Sequence[str]) -> Table:
        """Make a row of each JSON object, with the members that `columns` names."""
        return cls(columns, ([document.get(name) for name in columns] for document in documents))

    @classmethod
    def of(cls, items: Iterable[Any], columns: Columns, **more: Any) -> Table:
        """A row for each item."""
        cells = [attrgetter(how) if isinstance(how, str) else how for how in columns.values()]
        return cls(tuple(columns), ([cell(item) for cell in cells] for item in items), **more)


def show(table: Table, *before: str) -> None:
    """Prints a table row by row as they come, below some lines.

    The first rows determine the width of the columns; a wider cell later widens its column from there on.
    """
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
        write(styled(f"not shown: {', '.join(missing)} (-o wide)", "2") + "\n")
    say(*table.notes)


def print_csv(table: Table) -> None:
    """Print a header line, and then the rows as they arrive."""
    rows = iter(table.rows)
    text = csv_line(table.columns)
    while text := text + "".join(map(csv_line, islice(rows, _ROWS_AT_ONCE))):
        write(text)
        text = ""


def _without_placeholders(table: Table) -> Table:
    """Convert a table for people: titles become lowercase names, and the `-` of a missing value an empty field."""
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
    """The lines of a table, none of them wider than the terminal. The last column is cut where it must be, but not to
    less than `last` characters if there are spare columns. `styles`: the styles of cells with these texts."""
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
    """Draws a terminal's screen in place. Raises OSError when the terminal is gone."""
    sys.stdout.write("\x1b[H" + "".join(f"{line}\x1b[K\n" for line in lines).removesuffix("\n") + "\x1b[J")
    sys.stdout.flush()


def _cell(value: Any) -> str:
    return shown(value) if isinstance(value, str) else str(value)


def _fold(widths: list[int], room: int) -> None:
    """Narrows columns of long texts until a line fits. Addresses are never folded, so a line may stay too long."""
    while (excess := sum(widths) + _GAP * (len(widths) - 1) - room) > 0 and max(widths) > _WHOLE_WIDTH:
        at = widths.index(max(widths))
        widths[at] = max(_WHOLE_WIDTH, widths[at] - excess)


def _folded(cells: Sequence[str], widths: list[int], numbers: Sequence[bool]) -> list[str]:
    """The lines of a row on a terminal."""
    if all(len(cell) <= max(width, _WHOLE_WIDTH) for cell, width in zip(cells, widths, strict=True)):
        return [_line(cells, widths, numbers)]
    parts = [textwrap.wrap(cell, max(width, _WHOLE_WIDTH)) for cell, width in zip(cells, widths, strict=True)]
    return [_line(line, widths, numbers) for line in zip_longest(*parts, fillvalue="")]


def _line(
    cells: Sequence[str], widths: list[int], numbers: Sequence[bool], styles: Mapping[str, str] = MappingProxyType({})
) -> str:
    """Widens the columns in which a cell does not fit."""
    padded = []
    for at, cell in enumerate(cells):
        width = _width(cell)
        widths[at] = max(widths[at], width)
        gap = " " * (widths[at] - width)
        text = styled(cell, styles[cell]) if cell in styles else cell
        padded.append(gap + text if numbers[at] else text + gap)
    return (" " * _GAP).join(padded).rstrip()


def _width(text: str) -> int:
    """The width on a terminal, in characters."""
    if text.isascii():
        return len(text)
    return sum(0 if unicodedata.combining(c) else 1 + (unicodedata.east_asian_width(c) in "WF") for c in text)


def _that_fit(columns: Sequence[str], widths: Sequence[int], spare: Sequence[str], width: int) -> list[int]:
    """The numbers of the columns that fit."""
    kept = dict(enumerate(widths))
    for title in spare:
        if sum(kept.values()) + _GAP * (len(kept) - 1) <= width:
            break
        kept.pop(columns.index(title), None)
    return list(kept)


def say(*lines: str) -> None:
    """Prints lines of text, with all unprintable characters escaped."""
    if _form is not Output.CSV:
        write("".join(f"{shown(line)}\n" for line in lines))
        return
    with suppress(BrokenPipeError):
        sys.stderr.write("".join(f"{shown(line)}\n" for line in lines if line))


def complain(text: str) -> None:
    """Prints one line on standard error, which begins with the command's name."""
    line = " ".join(part.strip() for part in text.splitlines() if part.strip())
    with suppress(BrokenPipeError):
        print(styled("rocinante: ", "1;31", sys.stderr) + shown(line), file=sys.stderr, flush=True)


def shown(value: bytes | str) -> str:
    """Text for a terminal: UTF-8 with all unprintable characters escaped."""
    text = value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else value
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape", "backslashreplace").decode() for c in text)


_CELL_CHARACTERS_MAX: Final = 100


def value_cell(value: bytes) -> str:
    """The beginning of a value, on one line."""
    text = shown(value[: _CELL_CHARACTERS_MAX * 4])
    return text if len(text) <= _CELL_CHARACTERS_MAX else text[: _CELL_CHARACTERS_MAX - 1] + "…"


def amount(number: float, step: int = 1000, units: Sequence[str] = ("", " k", " M", " G", " T", " P")) -> str:
    """Three digits and a unit, each `step` times the one before: 0, 7.5, 980, 1.25 k, 43 M, …"""
    for unit in units[:-1]:
        if number < step - 0.5:
            return f"{number:.3g}{unit}"
        number /= step
    return f"{number:.3g}{units[-1]}"


def duration(milliseconds: int) -> str:
    """An approximate duration for people; `-` for never."""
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
    """Shows a progress bar on standard error where that is a terminal. The function that it yields takes how much is
    done, and all of it (0: not known). Both are bytes, unless it also gets the present activity and its rate."""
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
    """Lets SIGTERM end the command as Ctrl-C does: it says what was done."""

    def end(number: int, _frame: object) -> NoReturn:
        raise SystemExit(128 + number)

    before = signal.signal(signal.SIGTERM, end)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def refuse_csv() -> None:
    """Reject `-o csv` for output that continues until Ctrl-C. Raises BadParameter."""
    if _form is Output.CSV:
        raise typer.BadParameter("csv is for a single table; use json to follow changes", param_hint="'--output'")


INTERVAL_S: Final = 2.0
_CLEAR: Final = "\x1b[H\x1b[2J"


def again_and_again(
    look: Callable[[], Callable[[], None]],
    interval_s: float = INTERVAL_S,
    *,
    for_programs: bool = False,
    wait: Callable[[float], object] | None = None,
) -> None:
    """Repeats an output until Ctrl-C. On a terminal it is redrawn in place, elsewhere each output follows the last.

    `look` asks the cluster, and returns the function that shows the answer. An error is shown, and the loop continues,
    because operators watch this when things go wrong. `for_programs`: the answers are documents, with nothing between
    them. `wait` waits between two outputs, and may raise what ends the loop.
    """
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
