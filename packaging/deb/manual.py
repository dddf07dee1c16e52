"""Generates manual pages and shell completions from the CLI's help: `python manual.py DIRECTORY`.

    man/rocinante.1, man/rocinante-COMMAND.1   the output of `rocinante COMMAND --help`, including subcommands
    bash, zsh, fish                            the completion scripts that `rocinante` prints

Apart from the standard sections around it, all text comes from the help."""

import inspect
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from itertools import chain
from pathlib import Path
from typing import Any, Final

import typer

from rocinante.cli import PROGRAM
from rocinante.cli.help import collect_help_sections
from rocinante.cli.main import SUBCOMMANDS, app, run
from rocinante.version import __version__

EXIT_STATUS: Final = (
    ("0", "Success."),
    ("1", "Failure."),
    ("2", "Invalid usage or configuration."),
    ("3", "Temporarily unavailable. Try again."),
    ("4", "A condition was not met: that of a write, a wait, or a safe failover."),
    ("65", "The data directory is corrupt, belongs to another node, or has a newer format (rocinante node)."),
    ("74", "Disk I/O error (rocinante node)."),
    (
        "75",
        "The data directory is temporarily unusable: another process has locked it, or the disk is full. Try again.",
    ),
)


def main() -> None:
    out = Path(sys.argv[1])
    (out / "man").mkdir(parents=True)
    root = typer.main.get_command(app)
    context = root.make_context(PROGRAM, [], resilient_parsing=True)
    (out / "man" / f"{PROGRAM}.1").write_text(render_overview(root, context))
    for name in SUBCOMMANDS:
        command = root.get_command(context, name)  # type: ignore[attr-defined]  # the root command is a group
        (out / "man" / f"{PROGRAM}-{name}.1").write_text(render_command_page(name, command, context))
    for shell in ("bash", "zsh", "fish"):
        with (out / shell).open("w") as script, redirect_stdout(script):
            if status := run(["--show-completion", shell]):
                raise SystemExit(status)


def render_overview(root: Any, context: Any) -> str:
    lines = [
        *render_header(PROGRAM, root.help),
        ".SH SYNOPSIS",
        f".B {PROGRAM}",
        "[\\fIoptions\\fR] \\fIcommand\\fR ...",
        ".SH COMMANDS",
    ]
    for name, command in SUBCOMMANDS.items():
        lines += [".TP", f".BR {PROGRAM}\\-{name} (1)", escape_roff(command.help)]
    lines += [".SH OPTIONS", *render_parameters(root, context), *render_examples(root.epilog), ".SH EXIT STATUS"]
    for number, meaning in EXIT_STATUS:
        lines += [".TP", f".B {number}", escape_roff(meaning)]
    lines += [
        ".SH FILES", ".TP", ".I /etc/rocinante/rocinante.yaml", "Configuration used by the systemd units.",
        ".TP", ".I /usr/share/doc/rocinante/examples/rocinante.yaml", "All options with their defaults and units.",
        ".TP", ".I /var/lib/rocinante/NAME", "The data directory of a node.",
    ]  # fmt: skip
    return "\n".join(lines) + "\n"


def render_command_page(name: str, command: Any, parent: Any) -> str:
    """Returns the manual page of one top-level command, including all its subcommands."""
    context = type(parent)(command, info_name=name, parent=parent)
    summary = (command.help or "").partition("\n\n")[0]
    lines = render_header(f"{PROGRAM}-{name}", summary or SUBCOMMANDS[name].help)
    lines += [
        ".SH SYNOPSIS",
        *render_synopsis(command, context),
        ".SH DESCRIPTION",
        *render_paragraphs(command.help),
        *render_body(command, context),
    ]
    for sub_context, subcommand in walk_subcommands(command, context):
        lines += [
            f".SH {escape_roff(sub_context.command_path.upper())}",
            *render_synopsis(subcommand, sub_context),
            *render_paragraphs(subcommand.help),
        ]
        lines += render_body(subcommand, sub_context)
    lines += [".SH SEE ALSO", f".BR {PROGRAM} (1)"]
    return "\n".join(lines) + "\n"


def walk_subcommands(command: Any, context: Any) -> Iterator[tuple[Any, Any]]:
    """Yields the context and command object of every subcommand, recursively and depth first."""
    for name in command.list_commands(context) if hasattr(command, "list_commands") else ():
        subcommand = command.get_command(context, name)
        sub_context = type(context)(subcommand, info_name=name, parent=context)
        yield sub_context, subcommand
        yield from walk_subcommands(subcommand, sub_context)


def render_body(command: Any, context: Any) -> list[str]:
    return [".PP", *render_parameters(command, context), *render_examples(command.epilog)]


def render_header(name: str, summary: str) -> list[str]:
    return [
        f'.TH "{escape_roff(name.upper())}" 1 "" "Rocinante {__version__}" "Rocinante"',
        ".SH NAME", f"{escape_roff(name)} \\- {escape_roff(summary.rstrip('.'))}",
    ]  # fmt: skip


def render_synopsis(command: Any, context: Any) -> list[str]:
    usage = " ".join(command.collect_usage_pieces(context))
    return [f".B {escape_roff(context.command_path)}", escape_roff(usage)]


def render_paragraphs(text: str | None) -> list[str]:
    lines: list[str] = []
    for paragraph in inspect.cleandoc(text or "").split("\n\n"):
        lines += [".PP", escape_roff(" ".join(paragraph.split()))]
    return lines


def render_parameters(command: Any, context: Any) -> list[str]:
    """Returns the roff lines for a command's arguments and options, as its help lists them."""
    lines = []
    for names, help_text in chain.from_iterable(collect_help_sections(command, context).values()):
        lines += [".TP", f"\\fB{escape_roff(names.strip())}\\fR", escape_roff(" ".join(help_text.split())) or "\\&"]
    return lines


def render_examples(epilog: str | None) -> list[str]:
    if not epilog:
        return []
    lines = [escape_roff(line.strip()) for line in epilog.splitlines()[1:]]
    return [".PP", "Examples:", ".PP", ".nf", ".RS", *lines, ".RE", ".fi"]


def escape_roff(text: str) -> str:
    """Escapes text so that roff interprets no commands in it. Hyphens are escaped so that options can be copied from
    the page."""
    text = text.replace("\\", "\\e").replace("-", "\\-").replace("'", "\\(aq").replace("…", "...").replace("·", "\\(bu")
    return f"\\&{text}" if text.startswith(".") else text


if __name__ == "__main__":
    main()
