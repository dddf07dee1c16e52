"""Helpers to declare options, arguments, commands and groups, and the plain-text formatter for `--help`.

The help shows a command's description, its examples, and then its own options and subcommands. Global options appear
only in `rocinante --help`. `collect_help_sections` provides the same texts for the man pages."""

import shutil
import textwrap
from collections.abc import Callable, Iterable, Iterator, Sequence
from difflib import get_close_matches
from enum import Enum
from inspect import cleandoc
from typing import Any, Final

import typer
from typer.core import TyperCommand, TyperGroup

from rocinante.cli.output import apply_style
from rocinante.cli.param_introspection import get_declaration, install_fast_conversion
from rocinante.cli.param_types import DURATION_METAVAR, DisplaySeconds

HelpSections = dict[str, list[tuple[str, str]]]
"""Maps a help section's title to its rows, each a pair of (names with value placeholder, description)."""
GLOBAL_OPTIONS_TITLE: Final = "Global options"
"""Title of the help section for the global options."""
_GLOBAL_OPTIONS_HINT: Final = "For global options (-c, --config, -o, --timeout, tokens, TLS), see `rocinante --help`."
_NAMES_WIDTH_MAX: Final = 26
"""Maximum width of the name column. The description of a longer name starts on the next line."""
_WIDTH_MAX: Final = 100
_DISPLAYED_BOUND_MAX: Final = 10**9
"""An option's range is omitted from the help if its maximum reaches this value."""
_NO_BREAK_SPACE: Final = "\xa0"
"""No-break space, which prevents line wrapping."""
_DEFAULT_METAVARS: Final = {"int": "N", "float": "N", "Path": "FILE"}
"""Default value placeholder for each option type, by type name."""
_COMMAND_ALIASES: Final = {
    "ls": ("list",),
    "set": ("put",),
    "rm": ("del", "remove", "clear"),
    "delete": ("del", "remove", "clear"),
    "del": ("remove", "clear"),
    "remove": ("del", "clear"),
}
"""Maps subcommand names familiar from other tools to the equivalent subcommands."""


def option(usage: str, help_text: str, **kwargs: Any) -> Any:
    """Declares an option for use in `Annotated`, as in `option("--limit -n N", "Maximum number of results.")`. `usage`
    lists its names, followed by the value placeholder unless it is a flag."""
    *names, last = usage.split()
    metavar = None if last.startswith("-") else last
    return typer.Option(*names, *([last] if metavar is None else []), metavar=metavar, help=help_text, **kwargs)


def argument(name: str, help_text: str, **kwargs: Any) -> Any:
    return typer.Argument(metavar=name, help=help_text, **kwargs)


def auto_named_option(help_text: str, **kwargs: Any) -> Any:
    """Declares an option for use in `Annotated` whose flag is derived from the parameter name."""
    return typer.Option(help=help_text, **kwargs)


class _PlainHelpMixin:
    """Mixin for commands and groups that provides plain-text help, shell completion and fast parameter conversion."""

    params: list[Any]
    callback: Callable[..., Any] | None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        install_fast_conversion(self.params, self.callback)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        # Typer adds --help and the completion options after __init__.
        # Defined by the Typer base class.
        install_fast_conversion(self.get_params(ctx), None)  # type: ignore[attr-defined]
        parsed: list[str] = super().parse_args(ctx, args)  # type: ignore[misc]  # defined by the Typer base class
        return parsed

    def format_help(self, ctx: Any, formatter: Any) -> None:
        formatter.write("\n".join(_format_help_lines(self, ctx)))

    def collect_usage_pieces(self, _ctx: Any) -> list[str]:
        arguments = [_format_metavar(param) for param in self.params if param.param_type_name == "argument"]
        return ["[OPTIONS]", *arguments, *(["COMMAND ..."] if isinstance(self, TyperGroup) else [])]


class CliCommand(_PlainHelpMixin, TyperCommand):
    """A command with plain-text help that does not accept the global options."""


class CliGroup(_PlainHelpMixin, TyperGroup):
    """A group of subcommands that also accepts `help` and aliases familiar from other tools, such as `ls` and `rm`."""

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        find = super().get_command
        return next(filter(None, (find(ctx, name) for name in (cmd_name, *_COMMAND_ALIASES.get(cmd_name, ())))), None)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        name, *remaining_args = args
        if name == "help" and not remaining_args:
            typer.echo(ctx.get_help())
            ctx.exit()
        if name == "help":
            return self.resolve_command(ctx, [*remaining_args, "--help"])
        command = self.get_command(ctx, name)
        if command is None and not ctx.resilient_parsing:
            ctx.fail(f"unknown command {name!r}{self.suggest_command(ctx, name)}")
        return command.name if command is not None else None, command, remaining_args

    def suggest_command(self, ctx: Any, name: str) -> str:
        """Returns the "did you mean" suffix for the error about an unknown subcommand."""
        return suggest_name(name, self.list_commands(ctx))


def suggest_name(name: str, known: Iterable[str]) -> str:
    """Returns a "did you mean" suffix with the known name closest to `name`, or "" if none is similar."""
    matches = get_close_matches(name, list(known), 1)
    return f", did you mean {matches[0]!r}?" if matches else ""


def _format_help_lines(command: Any, ctx: Any) -> Iterator[str]:
    width = min(shutil.get_terminal_size().columns, _WIDTH_MAX)
    yield f"{_format_bold('Usage:')} {ctx.command_path} {' '.join(command.collect_usage_pieces(ctx))}"
    for paragraph in cleandoc(command.help or "").split("\n\n"):
        yield ""
        yield from _wrap_text(" ".join(paragraph.split()), width)
    if command.epilog:
        heading, *example_lines = command.epilog.splitlines()
        yield from ("", _format_bold(heading), *example_lines)
    yield from _format_sections(collect_help_sections(command, ctx), width)
    command_sections: HelpSections = {}
    for name in command.list_commands(ctx) if isinstance(command, TyperGroup) else ():
        subcommand: Any = command.get_command(ctx, name)
        if not subcommand.hidden:
            help_text = " ".join(cleandoc(subcommand.help or "").partition("\n\n")[0].split())
            command_sections.setdefault(subcommand.rich_help_panel or "Commands", []).append(
                (name, help_text.partition(". ")[0].rstrip("."))
            )
    yield from _format_sections(command_sections, width)
    if ctx.parent is not None and any(
        getattr(param, "rich_help_panel", "") == GLOBAL_OPTIONS_TITLE for param in command.params
    ):
        yield from ("", *_wrap_text(_GLOBAL_OPTIONS_HINT, width))


def _format_sections(sections: HelpSections, width: int) -> Iterator[str]:
    """Yields the lines of the help sections, with all descriptions aligned in one column."""
    lengths = [len(names) for rows in sections.values() for names, _ in rows]
    indent = max((length for length in lengths if length <= _NAMES_WIDTH_MAX), default=0) + 4
    for title, rows in sections.items():
        yield from ("", _format_bold(f"{title}:"))
        for names, help_text in rows:
            text = _wrap_text(help_text, width - indent)
            first = text.pop(0) if text and len(names) <= indent - 4 else ""
            yield f"  {apply_style(names, '36')}{' ' * (indent - 2 - len(names))}{first}".rstrip()
            yield from (" " * indent + line for line in text)


def _wrap_text(text: str, width: int) -> list[str]:
    lines = textwrap.wrap(text, max(width, 20), break_long_words=False, break_on_hyphens=False)
    return [line.replace(_NO_BREAK_SPACE, " ") for line in lines]


def _format_bold(text: str) -> str:
    return apply_style(text, "1")


def collect_help_sections(command: Any, ctx: Any) -> HelpSections:
    """Returns a command's arguments and options, grouped by help section. Global options are included only for the root
    command."""
    sections: HelpSections = {}
    for parameter in command.get_params(ctx):
        title = getattr(parameter, "rich_help_panel", None) or f"{parameter.param_type_name.title()}s"
        if not getattr(parameter, "hidden", False) and (title != GLOBAL_OPTIONS_TITLE or ctx.parent is None):
            sections.setdefault(title, []).append(_format_parameter_row(parameter))
    return sections


def _format_parameter_row(parameter: Any) -> tuple[str, str]:
    """Returns the help row of an option or argument: its names with the value placeholder, and its description."""
    if parameter.param_type_name == "argument":
        return _format_metavar(parameter), _format_description(parameter)
    short = [name for name in parameter.opts if not name.startswith("--")]
    names = ", ".join([*short, *_long_option_names(parameter), *parameter.secondary_opts])
    return " ".join(filter(None, ("" if short else "   ", names, _format_metavar(parameter)))), _format_description(
        parameter
    )


def _long_option_names(parameter: Any) -> Sequence[str]:
    return [name for name in parameter.opts if name.startswith("--")]


def _format_metavar(parameter: Any) -> str:
    """Returns the placeholder for a parameter's value, such as FILE, N or tcp|udp, or "" for a flag."""
    if getattr(parameter, "is_flag", False):
        return ""
    declared = get_declaration(parameter)
    text = parameter.metavar or "|".join(map(_format_option_value, declared.choices))
    text = text or _DEFAULT_METAVARS.get(getattr(declared.kind, "__name__", ""), "TEXT")
    if parameter.param_type_name == "argument":
        text += "..." if parameter.nargs == -1 and not text.endswith(("...", "…")) else ""
        return text if parameter.required else f"[{text}]"
    return str(text)


def _format_description(parameter: Any) -> str:
    """Returns a parameter's help text, followed by its range and, unless the text already mentions one, its default."""
    help_text: str = parameter.help or ""
    notes: list[str] = []
    minimum, maximum = get_declaration(parameter).minimum, get_declaration(parameter).maximum
    if maximum is not None and maximum < _DISPLAYED_BOUND_MAX:
        notes.append(f"{_format_option_value(minimum or 0)} to {_format_option_value(maximum)}")
    default = parameter.default
    if (
        default
        and not callable(default)
        and not getattr(parameter, "is_flag", False)
        and "default" not in help_text.lower()
    ):
        is_time = parameter.metavar in (DURATION_METAVAR, "SECONDS") and isinstance(default, float)
        notes.append(f"default {DisplaySeconds(default) if is_time else _format_option_value(default)}")
    if getattr(parameter, "envvar", None):
        notes.append(f"environment: {parameter.envvar}")
    if parameter.required and parameter.param_type_name == "option":
        notes.append("required")
    return f"{help_text} [{', '.join(notes).replace(' ', _NO_BREAK_SPACE)}]" if notes else help_text


def _format_option_value(value: Any) -> str:
    return str(value.value) if isinstance(value, Enum) else f"{value:g}" if isinstance(value, float) else str(value)
