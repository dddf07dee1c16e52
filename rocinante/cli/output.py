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

import io
import json
import os
import shutil
import signal
import sys
import time
import unicodedata
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from enum import StrEnum
from functools import partial
from itertools import islice
from operator import attrgetter
from typing import IO, Any, Final, Literal, NamedTuple, NoReturn

import typer
lazy import yaml
lazy from rich.console import Console
lazy from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn
lazy from rich.table import Table
lazy from rich.text import Text

from rocinante.cli.csv_format import format_csv_line
from rocinante.errors import RocinanteError

_PLAIN_WIDTH = 32_000
_COLUMN_GAP = 2
_UNWRAPPED_WIDTH_MAX: Final = 47
"""Cells up to this width are never wrapped. It fits an IPv6 address with a port."""
_ROWS_PER_BATCH: Final = 500
"""Number of table rows that are formatted and written as one batch."""
_CONTROL_CATEGORIES: Final = frozenset({"Cc", "Cf", "Zl", "Zp"})
"""Unicode categories of invisible characters that affect terminal output."""


class OutputFormat(StrEnum):
    """The output formats that `-o` accepts."""

    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    YAML = "yaml"
    CSV = "csv"


_output_format = OutputFormat.TABLE


def set_output_format(output: OutputFormat) -> None:
    """Sets the process-wide format for all subsequent documents and tables. Each `-o` option calls it."""
    global _output_format
    _output_format = output


def _is_terminal(stream: IO[str]) -> bool:
    return stream.isatty()


def apply_style(text: str, code: str, stream: IO[str] | None = None) -> str:
    """Wraps text in an ANSI style: 1 bold, 2 gray, 31 red, 36 cyan. Returns it unchanged if the stream is not a
    terminal, or if the style is a color and NO_COLOR is set."""
    is_color = code not in ("1", "2")
    if not _is_terminal(stream or sys.stdout) or (is_color and os.environ.get("NO_COLOR")):
        return text
    return f"\x1b[{code}m{text}\x1b[0m"


def write_stdout(data: bytes | str) -> None:
    """Writes data to standard output without escaping, and flushes it."""
    raw = data.encode("utf-8", "surrogateescape") if isinstance(data, str) else data
    try:
        sys.stdout.flush()
        sys.stdout.buffer.write(raw)
        sys.stdout.buffer.flush()
    except BrokenPipeError:
        exit_on_broken_pipe()


def exit_on_broken_pipe() -> NoReturn:
    """Exits silently after the reader closed standard output. Redirects the stream to /dev/null so that the
    interpreter's final flush does not fail."""
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, sys.stdout.fileno())
    os.close(null)
    raise typer.Exit(0)


def print_json(value: Any, *, line: bool = False) -> None:
    """Prints one document as JSON, or as YAML with `-o yaml`. If `line` is true, the document is part of a stream, and
    JSON is printed on one line."""
    if _output_format is OutputFormat.YAML:
        write_stdout(("---\n" if line else "") + _encode_yaml(value))
    else:
        write_stdout(_encode_json(value, indent=None if line else 2) + "\n")


def print_json_list(items: Iterable[Any]) -> None:
    """Prints a JSON or YAML list, streaming its items as they become available."""
    if _output_format is OutputFormat.YAML:
        is_empty = True
        for batch in _iter_batches(items):
            write_stdout(_encode_yaml(batch))
            is_empty = False
        if is_empty:
            write_stdout(_encode_yaml([]))
        return
    separator = "["
    for batch in _iter_batches(items):
        write_stdout(separator + _encode_json(batch, indent=2).removeprefix("[").removesuffix("\n]"))
        separator = ","
    write_stdout("[]\n" if separator == "[" else "\n]\n")


def _iter_batches(items: Iterable[Any]) -> Iterator[list[Any]]:
    source = iter(items)
    while batch := list(islice(source, _ROWS_PER_BATCH)):
        yield batch


def _find_control_characters(text: str) -> set[str]:
    """Returns the characters in `text` that a terminal would interpret or hide, such as control characters and
    bidirectional marks."""
    return {
        c for c in set(text) if not c.isprintable() and unicodedata.category(c) in _CONTROL_CATEGORIES and c != "\n"
    }


def _encode_yaml(value: Any) -> str:
    """Encodes a value as YAML with the same content as the JSON output. Non-ASCII text is kept, unless it contains
    control characters, in which case the whole document is escaped to ASCII."""
    value = json.loads(_encode_json(value, indent=None))
    dump = partial(yaml.dump, Dumper=yaml.CSafeDumper, sort_keys=False, width=_PLAIN_WIDTH)
    text = str(dump(value, allow_unicode=True))
    return str(dump(value)) if _find_control_characters(text) else text


def _encode_json(value: Any, *, indent: int | None) -> str:
    """Encodes a value as JSON, additionally escaping only the characters that a terminal would interpret or hide. A
    JSON parser restores them."""
    text = json.dumps(value, ensure_ascii=False, indent=indent)
    if text.isascii() and "\x7f" not in text:  # JSON escapes all other ASCII control characters
        return text
    if control_characters := _find_control_characters(text):
        text = text.translate({ord(c): json.dumps(c)[1:-1] if c != "\x7f" else "\\u007f" for c in control_characters})
    return text.encode("utf-8", "replace").decode()


Columns = Mapping[str, str | Callable[[Any], Any]]
"""Maps a column title to the attribute name or function that produces the cell for an item."""


class OutputTable(NamedTuple):
    """A human-readable table. Cells are printed as text with unprintable characters escaped, and numeric columns are
    right-aligned."""

    columns: Sequence[str]
    rows: Iterable[Sequence[Any]]
    right_aligned: Collection[str] = ()
    """Additional columns to right-align."""
    optional_columns: Sequence[str] = ()
    """Columns to hide on a narrow terminal, in this order."""
    empty_message: str = ""
    """Message to print instead of an empty table. If "", the header row is printed."""
    notes: Iterable[str] = ()
    """Lines to print after the table."""
    csv_table: OutputTable | None = None
    """Table to print for `-o csv`, with exact instead of rounded or truncated values. If None, the displayed cells are
    used."""

    @classmethod
    def from_documents(cls, documents: Iterable[Mapping[str, Any]], columns: Sequence[str]) -> OutputTable:
        """Builds a table with one row per JSON object, using `columns` as the member names."""
        return cls(columns, ([document.get(name) for name in columns] for document in documents))

    @classmethod
    def from_items(cls, items: Iterable[Any], columns: Columns, **kwargs: Any) -> OutputTable:
        """Builds a table with one row per item, computing each cell as `columns` specifies."""
        cells = [attrgetter(accessor) if isinstance(accessor, str) else accessor for accessor in columns.values()]
        return cls(tuple(columns), ([cell(item) for cell in cells] for item in items), **kwargs)


def print_table(table: OutputTable, *heading_lines: str) -> None:
    """Prints `heading_lines` and then a table, streaming its rows.

    The first batch of rows determines the column widths. A wider cell in a later row widens its column from that row
    on."""
    print_lines(*heading_lines)
    if _output_format is OutputFormat.CSV:
        print_csv(table.csv_table or _to_csv_table(table))
        print_lines(*table.notes)
        return
    columns, source = table.columns, iter(table.rows)
    first_batch = list(islice(source, _ROWS_PER_BATCH))
    if not first_batch and table.empty_message:
        print_lines(table.empty_message)
        return
    is_terminal = _is_terminal(sys.stdout) and _output_format is not OutputFormat.WIDE
    available_width = shutil.get_terminal_size().columns if is_terminal else _PLAIN_WIDTH
    widths = [
        max(_display_width(_format_cell(cell)) for cell in cells) for cells in zip(columns, *first_batch, strict=True)
    ]
    visible = _select_visible_columns(columns, widths, table.optional_columns, available_width)
    widths = [widths[position] for position in visible]
    is_right_aligned = [
        columns[index] in table.right_aligned
        or (bool(first_batch) and all(isinstance(row[index], int | float) for row in first_batch))
        for index in visible
    ]
    rows = [[columns[position] for position in visible]]
    batch = first_batch
    while batch or rows:
        rows += ([_format_cell(row[position]) for position in visible] for row in batch)
        # rich formats only 4,000 rows per second, so it gets only the batches that may need wrapping.
        if is_terminal and any(_display_width(cell) > _UNWRAPPED_WIDTH_MAX for row in rows for cell in row):
            widths = [max(width, *map(_display_width, cells)) for width, *cells in zip(widths, *rows, strict=True)]
            widths = [min(width, _UNWRAPPED_WIDTH_MAX) for width in widths]
            lines = _fit_to_terminal(rows, widths, is_right_aligned, "fold")
        else:
            lines = [_format_row(row, widths, is_right_aligned) for row in rows]
        if batch is first_batch:
            lines[0] = apply_style(lines[0], "1")
        write_stdout("\n".join(lines) + "\n")
        rows = []
        batch = list(islice(source, _ROWS_PER_BATCH))
    if is_terminal and (hidden := [title for index, title in enumerate(columns) if index not in visible]):
        write_stdout(apply_style(f"hidden columns: {', '.join(hidden)} (use -o wide)", "2") + "\n")
    print_lines(*table.notes)


def print_csv(table: OutputTable) -> None:
    """Prints a table as CSV: the header line, then the rows as they become available."""
    rows = iter(table.rows)
    text = format_csv_line(table.columns)
    while text := text + "".join(map(format_csv_line, islice(rows, _ROWS_PER_BATCH))):
        write_stdout(text)
        text = ""


def _to_csv_table(table: OutputTable) -> OutputTable:
    """Converts a human-readable table for CSV output. Titles become lowercase names, and the `-` placeholder becomes an
    empty field."""
    names = [title.lower().replace(" ", "_") for title in table.columns]
    return OutputTable(names, ([None if cell == "-" else cell for cell in row] for row in table.rows))


def format_screen_table(
    columns: Sequence[str],
    rows: Sequence[Sequence[str]],
    *,
    right_aligned: Collection[str],
    optional_columns: Sequence[str] = (),
    last_column_width: int = 0,
    styles: Mapping[str, str] = frozendict(),
) -> list[str]:
    """Formats a table as lines that fit the terminal width.

    The last column is truncated if necessary, but optional columns are hidden first to leave it `last_column_width`
    characters. `styles` maps cell texts to ANSI styles."""
    width = shutil.get_terminal_size().columns
    widths = [max(map(_display_width, cells)) for cells in zip(columns, *rows, strict=True)]
    visible = _select_visible_columns(
        columns, [*widths[:-1], min(widths[-1], last_column_width)], optional_columns, width
    )
    cells = [[escape_unprintable(row[index]) for index in visible] for row in (columns, *rows)]
    cells = [[apply_style(cell, styles[cell]) if cell in styles else cell for cell in row] for row in cells]
    min_widths = [*(widths[index] for index in visible[:-1]), 1]
    lines = _fit_to_terminal(cells, min_widths, [columns[index] in right_aligned for index in visible], "ellipsis")
    return [apply_style(lines[0], "1"), *lines[1:]]


def redraw_screen(lines: Iterable[str]) -> None:
    """Redraws the terminal screen in place. Raises OSError if the terminal has been closed."""
    sys.stdout.write("\x1b[H" + "".join(f"{line}\x1b[K\n" for line in lines).removesuffix("\n") + "\x1b[J")
    sys.stdout.flush()


def _format_cell(value: Any) -> str:
    return escape_unprintable(value) if isinstance(value, str) else str(value)


def _fit_to_terminal(
    rows: Sequence[Sequence[str]],
    min_widths: Sequence[int],
    right_aligned: Sequence[bool],
    overflow: Literal["fold", "ellipsis"],
) -> list[str]:
    """Formats rows of escaped and possibly styled cells as lines, and wraps or truncates the cells that do not fit the
    terminal. No column becomes narrower than its minimum, so a line may remain too wide."""
    texts = [[Text.from_ansi(cell, no_wrap=overflow == "ellipsis", overflow=overflow) for cell in row] for row in rows]
    table = Table.grid(padding=(0, _COLUMN_GAP, 0, 0), pad_edge=True)  # rich miscounts if the last column has no gap
    for min_width, is_right_aligned, *cells in zip(min_widths, right_aligned, *texts, strict=True):
        is_fixed = all(cell.cell_len <= min_width for cell in cells)
        table.add_column(justify="right" if is_right_aligned else "left", min_width=min_width, no_wrap=is_fixed)
    for row in texts:
        table.add_row(*row)
    width = max(shutil.get_terminal_size().columns + _COLUMN_GAP, sum(min_widths) + _COLUMN_GAP * len(min_widths))
    text = io.StringIO()
    Console(file=text, width=width, height=1, force_terminal=True, color_system="standard").print(table, crop=False)
    return [line.rstrip() for line in text.getvalue().splitlines()]


def _format_row(cells: Sequence[str], widths: list[int], right_aligned: Sequence[bool]) -> str:
    """Formats cells as one aligned line. Updates `widths` for any cell that does not fit its column."""
    padded = []
    for index, cell in enumerate(cells):
        width = _display_width(cell)
        widths[index] = max(widths[index], width)
        gap = " " * (widths[index] - width)
        padded.append(gap + cell if right_aligned[index] else cell + gap)
    return (" " * _COLUMN_GAP).join(padded).rstrip()


def _display_width(text: str) -> int:
    """Returns the number of terminal columns that `text` occupies."""
    if text.isascii():
        return len(text)
    return sum(0 if unicodedata.combining(c) else 1 + (unicodedata.east_asian_width(c) in "WF") for c in text)


def _select_visible_columns(
    columns: Sequence[str], widths: Sequence[int], optional_columns: Sequence[str], width: int
) -> list[int]:
    """Returns the indexes of the columns that remain after hiding optional ones to fit `width`."""
    visible = dict(enumerate(widths))
    for title in optional_columns:
        if sum(visible.values()) + _COLUMN_GAP * (len(visible) - 1) <= width:
            break
        visible.pop(columns.index(title), None)
    return list(visible)


def print_lines(*lines: str) -> None:
    """Prints lines of text with unprintable characters escaped. With `-o csv`, they go to standard error."""
    if _output_format is not OutputFormat.CSV:
        write_stdout("".join(f"{escape_unprintable(line)}\n" for line in lines))
        return
    with suppress(BrokenPipeError):
        sys.stderr.write("".join(f"{escape_unprintable(line)}\n" for line in lines if line))


def print_error(text: str) -> None:
    """Prints a message as one line on standard error, prefixed with the program name."""
    line = " ".join(part.strip() for part in text.splitlines() if part.strip())
    with suppress(BrokenPipeError):
        print(apply_style("rocinante: ", "1;31", sys.stderr) + escape_unprintable(line), file=sys.stderr, flush=True)


def has_json_errors() -> bool:
    return os.environ.get("ROCINANTE_ERROR_FORMAT") == "json"


def print_failure(message: str, code: str = "UNKNOWN", reason: str = "") -> None:
    """Prints the error that ends the command on standard error, as JSON if the environment requests it."""
    if not has_json_errors():
        print_error(message)
        return
    with suppress(BrokenPipeError):
        print(json.dumps({"error": {"code": code, "reason": reason, "message": message}}), file=sys.stderr, flush=True)


def escape_unprintable(value: bytes | str) -> str:
    """Returns text that is safe to print on a terminal: bytes are decoded as UTF-8, and unprintable characters are
    escaped."""
    text = value.decode("utf-8", "backslashreplace") if isinstance(value, bytes) else value
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape", "backslashreplace").decode() for c in text)


_CELL_CHARACTERS_MAX: Final = 100


def format_value_cell(value: bytes) -> str:
    """Formats a value as a single-line table cell, truncating it if it is long."""
    text = escape_unprintable(value[: _CELL_CHARACTERS_MAX * 4])
    return text if len(text) <= _CELL_CHARACTERS_MAX else text[: _CELL_CHARACTERS_MAX - 1] + "…"


def format_scaled_number(
    number: float, step: int = 1000, units: Sequence[str] = ("", " k", " M", " G", " T", " P")
) -> str:
    """Formats a number with three significant digits and a unit, such as 7.5, 980, 1.25 k or 43 M. Each unit is `step`
    times the previous one."""
    for unit in units[:-1]:
        if number < step - 0.5:
            return f"{number:.3g}{unit}"
        number /= step
    return f"{number:.3g}{units[-1]}"


@contextmanager
def progress_bar(description: str) -> Iterator[Callable[..., None]]:
    """Shows a progress bar on standard error if that is a terminal.

    Yields an update function that takes the completed and total amounts (0 if the total is unknown). Both are in bytes,
    unless the caller also passes the current activity and a rate text."""
    if not sys.stderr.isatty():
        yield lambda *_: None
        return
    columns = (TextColumn("{task.description}"), BarColumn(), TextColumn("{task.fields[rate]}"), TimeElapsedColumn())
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task, active = bar.add_task(description, total=None, rate=""), [description]

        def advance_progress_bar(
            completed: float, total: float, activity: str = description, rate: str | None = None
        ) -> None:
            if activity != active[0]:
                active[0] = activity
                bar.reset(task)
            text = f"{format_scaled_number(completed)}B" if rate is None else rate
            bar.update(task, description=activity, completed=completed, total=total or None, rate=text)

        yield advance_progress_bar


@contextmanager
def exit_on_sigterm() -> Iterator[None]:
    """Turns SIGTERM into SystemExit within the context, so that the command can report its progress as it does on
    Ctrl-C."""

    def raise_system_exit(signum: int, _frame: object) -> NoReturn:
        raise SystemExit(128 + signum)

    previous_handler = signal.signal(signal.SIGTERM, raise_system_exit)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, previous_handler)


def reject_csv() -> None:
    """Raises BadParameter if the format is CSV, which cannot represent output that continues until Ctrl-C."""
    if _output_format is OutputFormat.CSV:
        raise typer.BadParameter(
            "csv supports only a single table; use json for continuous output", param_hint="'--output'"
        )


REFRESH_INTERVAL_S: Final = 2.0
_CLEAR_SCREEN: Final = "\x1b[H\x1b[2J"


def refresh_until_interrupted(
    poll: Callable[[], Callable[[], None]],
    interval_s: float = REFRESH_INTERVAL_S,
    *,
    is_structured: bool = False,
    wait: Callable[[float], object] | None = None,
) -> None:
    """Refreshes a command's output periodically until Ctrl-C. On a terminal it is redrawn in place; otherwise each
    update is appended.

    `poll` queries the cluster and returns a function that prints the result. Errors are printed and the loop continues,
    because operators use this during outages. If `is_structured` is true, the updates are documents and no blank line
    separates them. `wait` sleeps between updates and may raise an exception to end the loop."""
    reject_csv()
    is_terminal = sys.stdout.isatty()
    with suppress(KeyboardInterrupt):
        while True:
            try:
                render = poll()
            except RocinanteError as error:
                render = partial(print_error, error.message)
            if is_terminal:
                write_stdout(_CLEAR_SCREEN)
            render()
            if not (is_terminal or is_structured):
                print_lines("")
            (wait or time.sleep)(interval_s)
