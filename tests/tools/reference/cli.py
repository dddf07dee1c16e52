"""Generates the command line reference from the texts of `--help` and the man pages."""

import inspect
import runpy
from collections.abc import Iterable, Iterator
from typing import Any

import typer

from rocinante.cli import PROGRAM
from rocinante.cli.help import _COMMAND_ALIASES, collect_help_sections
from rocinante.cli.main import SUBCOMMANDS, app
from tests.tools.reference.markdown import (
    ROOT,
    Row,
    code_block,
    code_list,
    escape,
    find_common_rows,
    link,
    prose,
    table,
)


def render() -> Iterator[str]:
    # The directory cannot be imported, because `packaging` is also the name of a library.
    manual = runpy.run_path(str(ROOT / "packaging" / "deb" / "manual.py"))
    root = typer.main.get_command(app)
    root_context = root.make_context(PROGRAM, [], resilient_parsing=True)
    contexts = [context for context, _ in manual["walk_subcommands"](root, root_context)]

    yield "# Command line"
    yield f"`{PROGRAM} COMMAND --help` and `man {PROGRAM}-COMMAND` show the same texts."
    yield table(
        ("Command", "Purpose"), ((link(f"`{PROGRAM} {name}`"), escape(item.help)) for name, item in SUBCOMMANDS.items())
    )
    yield "## Global options"
    rows = [row for section in collect_help_sections(root, root_context).values() for row in section]
    yield _render_parameters("Option", rows)
    yield "## Common options"
    yield "Several commands have these options. Each of them names the ones that it accepts."
    common = find_common_rows(
        row for context in contexts for rows in _collect_sections(context).values() for row in rows if row[0][0] == "-"
    )
    yield _render_parameters("Option", common)
    yield "## Exit status"
    yield table(("Status", "Meaning"), manual["EXIT_STATUS"])
    for context in contexts:
        if not context.command.hidden:
            yield f"{'##' if context.parent is root_context else '###'} `{context.command_path}`"
            yield from _render_command(context, [child for child in contexts if child.parent is context], common)
    yield "## Aliases"
    yield "These subcommand names, familiar from other tools, also work."
    yield table(
        ("Command", "Alias", "Subcommand"),
        (row for context in contexts for row in _list_aliases(context)),
    )


def _render_command(context: Any, children: list[Any], common: list[Row]) -> Iterator[str]:
    command = context.command
    yield code_block("text", " ".join([context.command_path, *command.collect_usage_pieces(context)]))
    yield prose(inspect.cleandoc(command.help or ""))
    sections = _collect_sections(context)
    for title, rows in sections.items():
        yield _render_parameters(title, [row for row in rows if row not in common])
    if shared := [row[0] for rows in sections.values() for row in rows if row in common]:
        yield f"{link('Common options')}: {code_list(shared)}."
    if links := [link(f"`{child.info_name}`", child.command_path) for child in children if not child.command.hidden]:
        yield f"Subcommands: {', '.join(links)}."
    if command.epilog:
        title, *examples = command.epilog.splitlines()
        yield title
        yield code_block("sh", "\n".join(line.strip() for line in examples))


def _collect_sections(context: Any) -> dict[str, list[Row]]:
    return {
        title: [(names.strip(), text) for names, text in rows if not names.endswith("--help")]
        for title, rows in collect_help_sections(context.command, context).items()
    }


def _render_parameters(title: str, rows: Iterable[Row]) -> str:
    return table((title, "Description"), ((f"`{names.strip()}`", escape(text)) for names, text in rows))


def _list_aliases(context: Any) -> Iterator[tuple[str, str, str]]:
    """Yields the command, the aliases and the name of each subcommand that has aliases."""
    visible = [name for name, child in getattr(context.command, "commands", {}).items() if not child.hidden]
    aliases: dict[str, list[str]] = {}
    for alias, candidates in _COMMAND_ALIASES.items():
        preferred = next((name for name in candidates if name in visible), None)
        if preferred and alias not in visible:
            aliases.setdefault(preferred, []).append(alias)
    for preferred, names in aliases.items():
        yield f"`{context.command_path}`", code_list(names), f"`{preferred}`"
