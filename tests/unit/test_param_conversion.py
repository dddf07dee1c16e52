"""Compares the CLI's fast conversion of parameters with Typer's own."""

from pathlib import Path
from typing import Annotated

import pytest
import typer

from rocinante.cli.help import CliCommand
from rocinante.cli.output import OutputFormat

VALUES = ["", " 1", "0", "1", "007", "10", "11", "-1", "1.0", "1.5", "1e1", "nan", "٣", "json", "JSON", "/", "~/a/"]


def show(
    count: Annotated[int, typer.Option(min=1, max=10)] = 1,
    seconds: Annotated[float, typer.Option(min=0.5, max=10)] = 1,
    file: Annotated[Path, typer.Option()] = Path("default"),
    files: Annotated[list[Path] | None, typer.Option()] = None,
    names: Annotated[list[str] | None, typer.Option()] = None,
    output: Annotated[OutputFormat | None, typer.Option()] = None,
):
    return repr((count, seconds, file, files, names, output))


@pytest.mark.parametrize("name", ["count", "seconds", "file", "files", "names", "output"])
def test_fast_conversion_has_the_results_and_errors_of_typer(name):
    def convert_all(command_class):
        app = typer.Typer(add_completion=False)
        app.command(cls=command_class)(show)
        command = typer.main.get_command(app)
        for value in VALUES:
            try:
                yield command.main([f"--{name}", value] * 2, standalone_mode=False)
            except typer.BadParameter as error:
                yield error.message

    assert list(convert_all(CliCommand)) == list(convert_all(None))
