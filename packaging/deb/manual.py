"""Generates manual pages and shell completions from the CLI's help: `python manual.py DIRECTORY`.

    man/rocinante.1, man/rocinante-COMMAND.1   the output of `rocinante COMMAND --help`, including subcommands
    bash, zsh, fish                            the completion scripts that `rocinante` prints

Apart from the standard sections around it, all text comes from the help."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Iterator
from contextlib import redirect_stdout
from itertools import chain
from pathlib import Path
from typing import Any, Final

import typer

from rocinante.cli.help import records
from rocinante.cli.main import PROGRAM, VERBS, app, run
from rocinante.version import __version__

EXIT_STATUS: Final = (
    ("0", "Success."),
    ("1", "Failure."),
    ("2", "Invalid usage or configuration."),
    ("3", "Temporarily unavailable. Try again."),
    ("4", "The condition of a flow write was not met."),
    ("65", "The data directory is corrupt, belongs to another node, or has a newer format (rocinante node)."),
    ("74", "Disk I/O error (rocinante node)."),
    ("75", "The data directory is temporarily unusable: another process has locked it, or the disk is full. Try again."),
)


def main() -> None:
    out = Path(sys.argv[1])
    (out / "man").mkdir(parents=True)
    root = typer.main.get_command(app)
    context = root.make_context(PROGRAM, [], resilient_parsing=True)
    (out / "man" / f"{PROGRAM}.1").write_text(overview(root, context))
    for name in VERBS:
        verb = root.get_command(context, name)  # type: ignore[attr-defined]  # the root command is a group
        (out / "man" / f"{PROGRAM}-{name}.1").write_text(page(name, verb, context))
    for shell in ("bash", "zsh", "fish"):
        with (out / shell).open("w") as script, redirect_stdout(script):
            if status := run(["--show-completion", shell]):
                raise SystemExit(status)


def overview(root: Any, context: Any) -> str:
    lines = [
        *head(PROGRAM, root.help),
        ".SH SYNOPSIS",
        f".B {PROGRAM}",
        "[\\fIoptions\\fR] \\fIcommand\\fR ...",
        ".SH COMMANDS",
    ]
    for name, verb in VERBS.items():
        lines += [".TP", f".BR {PROGRAM}\\-{name} (1)", roff(verb.help)]
    lines += [".SH OPTIONS", *parameters(root, context), *examples(root.epilog), ".SH EXIT STATUS"]
    for number, meaning in EXIT_STATUS:
        lines += [".TP", f".B {number}", roff(meaning)]
    lines += [
        ".SH FILES", ".TP", ".I /etc/rocinante/rocinante.yaml", "Configuration used by the systemd units.",
        ".TP", ".I /usr/share/doc/rocinante/examples/rocinante.yaml", "All options with their defaults and units.",
        ".TP", ".I /var/lib/rocinante/NAME", "The data directory of a node.",
    ]  # fmt: skip
    return "\n".join(lines) + "\n"


def page(name: str, verb: Any, parent: Any) -> str:
    """Returns the manual page of one top-level command, including all its subcommands."""
    context = type(parent)(verb, info_name=name, parent=parent)
    first = (verb.help or "").partition("\n\n")[0]
    lines = head(f"{PROGRAM}-{name}", first or VERBS[name].help)
    lines += [".SH SYNOPSIS", *synopsis(verb, context), ".SH DESCRIPTION", *paragraphs(verb.help), *body(verb, context)]
    for below, inner in subcommands(verb, context):
        lines += [f".SH {roff(below.command_path.upper())}", *synopsis(inner, below), *paragraphs(inner.help)]
        lines += body(inner, below)
    lines += [".SH SEE ALSO", f".BR {PROGRAM} (1)"]
    return "\n".join(lines) + "\n"


def subcommands(command: Any, context: Any) -> Iterator[tuple[Any, Any]]:
    """Yields the context and command object of every subcommand, recursively and depth first."""
    for name in command.list_commands(context) if hasattr(command, "list_commands") else ():
        inner = command.get_command(context, name)
        below = type(context)(inner, info_name=name, parent=context)
        yield below, inner
        yield from subcommands(inner, below)


def body(command: Any, context: Any) -> list[str]:
    return [".PP", *parameters(command, context), *examples(command.epilog)]


def head(name: str, line: str) -> list[str]:
    return [
        f'.TH "{roff(name.upper())}" 1 "" "Rocinante {__version__}" "Rocinante"',
        ".SH NAME", f"{roff(name)} \\- {roff(line.rstrip('.'))}",
    ]  # fmt: skip


def synopsis(command: Any, context: Any) -> list[str]:
    pieces = " ".join(command.collect_usage_pieces(context))
    return [f".B {roff(context.command_path)}", roff(pieces)]


def paragraphs(text: str | None) -> list[str]:
    lines: list[str] = []
    for paragraph in inspect.cleandoc(text or "").split("\n\n"):
        lines += [".PP", roff(" ".join(paragraph.split()))]
    return lines


def parameters(command: Any, context: Any) -> list[str]:
    """Returns the roff lines for a command's arguments and options, as its help lists them."""
    lines = []
    for names, about in chain.from_iterable(records(command, context).values()):
        lines += [".TP", f"\\fB{roff(names.strip())}\\fR", roff(" ".join(about.split())) or "\\&"]
    return lines


def examples(epilog: str | None) -> list[str]:
    if not epilog:
        return []
    lines = [roff(line.strip()) for line in epilog.splitlines()[1:]]
    return [".PP", "Examples:", ".PP", ".nf", ".RS", *lines, ".RE", ".fi"]


def roff(text: str) -> str:
    """Escapes text so that roff interprets no commands in it. Hyphens are escaped so that options can be copied from
    the page."""
    text = text.replace("\\", "\\e").replace("-", "\\-").replace("'", "\\(aq").replace("…", "...").replace("·", "\\(bu")
    return f"\\&{text}" if text.startswith(".") else text


if __name__ == "__main__":
    main()
