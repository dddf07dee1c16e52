"""Runs golden files: scripts (commands, `----`, output) and tables (one `input => result` per line).

Running a file regenerates its text with the current results. The tests compare that text with the file, or overwrite
the file."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from .script import Stage
from .tables import row

HERE: Final = Path(__file__).parent
FILES: Final = {
    **{path.stem: path for path in sorted((HERE / "scripts").glob("*.txt"))},
    **{f"tables/{path.stem}": path for path in sorted((HERE / "tables").glob("*.txt"))},
}
"""All golden files by name."""


def play(path: Path) -> str:
    """Runs a golden file and returns its text with the current results."""
    text = path.read_text()
    return play_table(text) if path.parent.name == "tables" else play_script(text)


def play_script(text: str) -> str:
    """Runs a script and returns its text with the current output of each command."""
    stage = Stage()
    out: list[str] = []
    commands: list[str] = []
    skipping = False
    for line in text.splitlines():
        if skipping:
            skipping = bool(line.strip())
            if skipping:
                continue
        if line == "----":
            results = [stage.run(command) for command in commands]
            produced = [entry for result in results for entry in result if entry != "ok"]
            out += ["----", *(produced or ["ok"]), ""]
            commands = []
            skipping = True
        else:
            if line.strip() and not line.startswith("#"):
                commands.append(line)
            if line.strip() or (out and out[-1] != ""):
                out.append(line)
    assert not commands, f"commands without a ---- line: {commands}"
    return "\n".join(out).rstrip("\n") + "\n"


def play_table(text: str) -> str:
    """Evaluates a table and returns its text with the current results, aligned in one column."""
    out: list[str] = []
    block: list[tuple[str, str]] = []

    def flush() -> None:
        width = max((len(left) for left, _ in block), default=0)
        out.extend(f"{left:{width}} => {right}" for left, right in block)
        block.clear()

    for line in text.splitlines():
        if line.strip() and not line.startswith("#"):
            left = line.split("=>")[0].strip()
            block.append((left, row(left)))
        else:
            flush()
            out.append(line)
    flush()
    return "\n".join(out).rstrip("\n") + "\n"
