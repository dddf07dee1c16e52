"""Helpers to declare options, arguments, commands and groups, and the plain-text formatter for `--help`.

The help shows a command's description, its examples, and then its own options and subcommands. Global options appear
only in `rocinante --help`. If an option has several long names, the help shows the first, and the others are legacy
aliases. `collect_help_sections` provides the same texts for the man pages."""

from __future__ import annotations

import shutil
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from difflib import get_close_matches
from enum import Enum
from inspect import cleandoc
from typing import Any, Final

import typer
from typer.core import TyperCommand, TyperGroup

from rocinante.cli.output import styled
from rocinante.cli.param_introspection import adopt, declaration
from rocinante.cli.param_types import DURATION, Seconds

Records = dict[str, list[tuple[str, str]]]
"""Maps a help section's title to its rows, each a pair of (names with value placeholder, description)."""
COMMON: Final = "Global options"
"""Title of the help section for the global options."""
_ALSO: Final = "For global options (-c, --config, -o, --timeout, tokens, TLS), see `rocinante --help`."
_NAMES_WIDTH_MAX: Final = 26
"""Maximum width of the name column. The description of a longer name starts on the next line."""
_WIDTH_MAX: Final = 100
_NUMBER_MAX: Final = 10**9
"""An option's range is omitted from the help if its maximum reaches this value."""
_JOINED: Final = "\xa0"
"""No-break space, which prevents line wrapping."""
_PLAIN: Final = {"int": "N", "float": "N", "Path": "FILE"}
"""Default value placeholder for each option type, by type name."""
_SYNONYMS: Final = {
    "ls": ("list",),
    "set": ("put",),
    "rm": ("del", "remove", "clear"),
    "delete": ("del", "remove", "clear"),
    "del": ("remove", "clear"),
    "remove": ("del", "clear"),
}
"""Maps subcommand names familiar from other tools to the equivalent subcommands."""


def option(usage: str, about: str, **more: Any) -> Any:
    """Declares an option for use in `Annotated`, as in `option("--limit -n N", "Maximum number of results.")`. `usage`
    lists its names, followed by the value placeholder unless it is a flag."""
    *names, last = usage.split()
    takes = None if last.startswith("-") else last
    return typer.Option(*names, *([last] if takes is None else []), metavar=takes, help=about, **more)


def argument(name: str, about: str, **more: Any) -> Any:
    return typer.Argument(metavar=name, help=about, **more)


def described(about: str, **more: Any) -> Any:
    """Declares an option for use in `Annotated` whose flag is derived from the parameter name."""
    return typer.Option(help=about, **more)


class _Helped:
    """Mixin for commands and groups that provides plain-text help, shell completion and fast parameter conversion."""

    params: list[Any]
    callback: Callable[..., Any] | None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        adopt(self.params, self.callback)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        # Typer adds --help and the completion options after __init__.
        adopt(self.get_params(ctx), None)  # type: ignore[attr-defined]  # defined by the Typer base class
        parsed: list[str] = super().parse_args(ctx, args)  # type: ignore[misc]  # defined by the Typer base class
        return parsed

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write("\n".join(_lines(self, ctx)))

    def collect_usage_pieces(self, _ctx: Any) -> list[str]:
        given = [_takes(each) for each in self.params if each.param_type_name == "argument"]
        return ["[OPTIONS]", *given, *(["COMMAND ..."] if isinstance(self, TyperGroup) else [])]

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        old = {name for each in self.params for name in _long(each)[1:]}
        found: list[Any] = super().shell_complete(ctx, incomplete)  # type: ignore[misc]  # defined by the Typer base class
        return [item for item in found if item.value not in old]


class Command(_Helped, TyperCommand):
    """A command with plain-text help that does not accept the global options."""


class Group(_Helped, TyperGroup):
    """A group of subcommands that also accepts `help` and aliases familiar from other tools, such as `ls` and `rm`."""

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        find = super().get_command
        return next(filter(None, (find(ctx, name) for name in (cmd_name, *_SYNONYMS.get(cmd_name, ())))), None)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, *others = args
        if name == "help" and not others:
            typer.echo(ctx.get_help())
            ctx.exit()
        if name == "help":
            return self.resolve_command(ctx, [*others, "--help"])
        found = self.get_command(ctx, name)
        if found is None and not ctx.resilient_parsing:
            ctx.fail(f"unknown command {name!r}{self.instead_of(ctx, name)}")
        return found.name if found is not None else None, found, others

    def instead_of(self, ctx: Any, name: str) -> str:
        """Returns the "did you mean" suffix for the error about an unknown subcommand."""
        return meant(name, self.list_commands(ctx))


def meant(name: str, known: Iterable[str]) -> str:
    """Returns a "did you mean" suffix with the known name closest to `name`, or "" if none is similar."""
    close = get_close_matches(name, list(known), 1)
    return f", did you mean {close[0]!r}?" if close else ""


def _lines(command: Any, ctx: Any) -> Iterator[str]:
    width = min(shutil.get_terminal_size().columns, _WIDTH_MAX)
    yield f"{_bold('Usage:')} {ctx.command_path} {' '.join(command.collect_usage_pieces(ctx))}"
    for paragraph in cleandoc(command.help or "").split("\n\n"):
        yield ""
        yield from _wrapped(" ".join(paragraph.split()), width)
    if command.epilog:
        first, *others = command.epilog.splitlines()
        yield from ("", _bold(first), *others)
    yield from _sections(records(command, ctx), width)
    verbs: Records = {}
    for name in command.list_commands(ctx) if isinstance(command, TyperGroup) else ():
        below: Any = command.get_command(ctx, name)
        if not below.hidden:
            about = " ".join(cleandoc(below.help or "").partition("\n\n")[0].split())
            verbs.setdefault(below.rich_help_panel or "Commands", []).append((name, about.partition(". ")[0].rstrip(".")))
    yield from _sections(verbs, width)
    if ctx.parent is not None and any(getattr(each, "rich_help_panel", "") == COMMON for each in command.params):
        yield from ("", *_wrapped(_ALSO, width))


def _sections(sections: Records, width: int) -> Iterator[str]:
    """Yields the lines of the help sections, with all descriptions aligned in one column."""
    lengths = [len(names) for rows in sections.values() for names, _ in rows]
    at = max((length for length in lengths if length <= _NAMES_WIDTH_MAX), default=0) + 4
    for title, rows in sections.items():
        yield from ("", _bold(f"{title}:"))
        for names, about in rows:
            text = _wrapped(about, width - at)
            first = text.pop(0) if text and len(names) <= at - 4 else ""
            yield f"  {styled(names, '36')}{' ' * (at - 2 - len(names))}{first}".rstrip()
            yield from (" " * at + line for line in text)


def _wrapped(text: str, width: int) -> list[str]:
    lines = textwrap.wrap(text, max(width, 20), break_long_words=False, break_on_hyphens=False)
    return [line.replace(_JOINED, " ") for line in lines]


def _bold(text: str) -> str:
    return styled(text, "1")


def records(command: Any, ctx: Any) -> Records:
    """Returns a command's arguments and options, grouped by help section. Global options are included only for the root
    command."""
    found: Records = {}
    for parameter in command.get_params(ctx):
        title = getattr(parameter, "rich_help_panel", None) or f"{parameter.param_type_name.title()}s"
        if not getattr(parameter, "hidden", False) and (title != COMMON or ctx.parent is None):
            found.setdefault(title, []).append(_record(parameter))
    return found


def _record(parameter: Any) -> tuple[str, str]:
    """Returns the help row of an option or argument: its names with the value placeholder, and its description."""
    if parameter.param_type_name == "argument":
        return _takes(parameter), _about(parameter)
    short = [name for name in parameter.opts if not name.startswith("--")]
    names = ", ".join([*short, *_long(parameter)[:1], *parameter.secondary_opts])
    return " ".join(filter(None, ("" if short else "   ", names, _takes(parameter)))), _about(parameter)


def _long(parameter: Any) -> Sequence[str]:
    return [name for name in parameter.opts if name.startswith("--")]


def _takes(parameter: Any) -> str:
    """Returns the placeholder for a parameter's value, such as FILE, N or tcp|udp, or "" for a flag."""
    if getattr(parameter, "is_flag", False):
        return ""
    declared = declaration(parameter)
    text = parameter.metavar or "|".join(map(_shown, declared.choices))
    text = text or _PLAIN.get(getattr(declared.kind, "__name__", ""), "TEXT")
    if parameter.param_type_name == "argument":
        text += "..." if parameter.nargs == -1 and not text.endswith(("...", "…")) else ""
        return text if parameter.required else f"[{text}]"
    return str(text)


def _about(parameter: Any) -> str:
    """Returns a parameter's help text, followed by its range and, unless the text already mentions one, its default."""
    about: str = parameter.help or ""
    notes: list[str] = []
    least, most = declaration(parameter).least, declaration(parameter).most
    if most is not None and most < _NUMBER_MAX:
        notes.append(f"{_shown(least or 0)} to {_shown(most)}")
    default = parameter.default
    if (
        default
        and not callable(default)
        and not getattr(parameter, "is_flag", False)
        and "default" not in about.lower()
    ):
        is_time = parameter.metavar in (DURATION, "SECONDS") and isinstance(default, float)
        notes.append(f"default {Seconds(default) if is_time else _shown(default)}")
    if getattr(parameter, "envvar", None):
        notes.append(f"environment: {parameter.envvar}")
    if parameter.required and parameter.param_type_name == "option":
        notes.append("required")
    return f"{about} [{', '.join(notes).replace(' ', _JOINED)}]" if notes else about


def _shown(value: Any) -> str:
    return str(value.value) if isinstance(value, Enum) else f"{value:g}" if isinstance(value, float) else str(value)
