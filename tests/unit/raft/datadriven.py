"""Runs golden files: scripts (commands, `----`, output) and tables (one `input => result` per line).

Running a file regenerates its text with the current results. The tests compare that text with the file, or overwrite
the file."""

from pathlib import Path
from typing import Final

from .script import ScriptRunner
from .tables import evaluate_row

RAFT_TESTS_DIR: Final = Path(__file__).parent
GOLDEN_FILES: Final = {
    **{path.stem: path for path in sorted((RAFT_TESTS_DIR / "scripts").glob("*.txt"))},
    **{f"tables/{path.stem}": path for path in sorted((RAFT_TESTS_DIR / "tables").glob("*.txt"))},
}
"""All golden files by name."""


def run_golden_file(path: Path) -> str:
    """Runs a golden file and returns its text with the current results."""
    text = path.read_text()
    return run_table(text) if path.parent.name == "tables" else run_script(text)


def run_script(text: str) -> str:
    """Runs a script and returns its text with the current output of each command."""
    runner = ScriptRunner()
    output_lines: list[str] = []
    commands: list[str] = []
    skipping = False
    for line in text.splitlines():
        if skipping:
            skipping = bool(line.strip())
            if skipping:
                continue
        if line == "----":
            results = [runner.run(command) for command in commands]
            command_output = [entry for result in results for entry in result if entry != "ok"]
            output_lines += ["----", *(command_output or ["ok"]), ""]
            commands = []
            skipping = True
        else:
            if line.strip() and not line.startswith("#"):
                commands.append(line)
            if line.strip() or (output_lines and output_lines[-1] != ""):
                output_lines.append(line)
    assert not commands, f"commands without a ---- line: {commands}"
    return "\n".join(output_lines).rstrip("\n") + "\n"


def run_table(text: str) -> str:
    """Evaluates a table and returns its text with the current results, aligned in one column."""
    output_lines: list[str] = []
    block: list[tuple[str, str]] = []

    def flush() -> None:
        width = max((len(query) for query, _ in block), default=0)
        output_lines.extend(f"{query:{width}} => {result}" for query, result in block)
        block.clear()

    for line in text.splitlines():
        if line.strip() and not line.startswith("#"):
            query = line.split("=>")[0].strip()
            block.append((query, evaluate_row(query)))
        else:
            flush()
            output_lines.append(line)
    flush()
    return "\n".join(output_lines).rstrip("\n") + "\n"
