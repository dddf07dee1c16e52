"""Follows the tutorials as a reader does, with each page's own commands and expected output.

The `sh` block starts the first terminal, `text` blocks are typed into it, and `console` blocks run in one Bash process.
The ports are moved to a free range. `make run` becomes `rocinante dev`, so nothing is installed or captured."""

import os
import re
import shlex
import signal
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import httpx
import pytest

from rocinante.tools.bench.worker_pool import wait_until
from tests.integration.dev.dev_run import DevRun
from tests.support.ports import free_port_range
from tests.support.tools import ROOT, requires

FIRST_PORT: Final = 21_000
PORT_COUNT: Final = 44
END_MARKER: Final = "exit status: "
STEP_PATTERN: Final = re.compile(r"([^\n]*<<'EOF'\n.*?\nEOF|[^\n]*(?:\n  [^\n]*)*)\n(.*)", re.S)
"""Matches a command, with its here-document or its indented continuation lines, and then its output."""


class Shell:
    """The second terminal. Its background jobs share its process group, and are killed with it."""

    def __init__(self, directory: Path) -> None:
        self._process = subprocess.Popen(
            ["bash"], cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
        )

    def run(self, command: str) -> str:
        """Runs a command that must succeed, and returns its output."""
        assert self._process.stdout is not None
        print(f'{command}\necho "{END_MARKER}$?"', file=self._process.stdin, flush=True)
        output = ""
        for line in self._process.stdout:
            if line.startswith(END_MARKER):
                assert line == f"{END_MARKER}0\n", f"{command}\n{output}"
                return output
            output += line
        raise AssertionError(f"the shell exited during: {command}")

    def expect(self, command: str, expected: str) -> None:
        """Checks a command's output. Only counts may lag: a client must get the right backend at its first attempt."""
        if command.endswith("--count"):
            wait_until(
                lambda: self.run(command) == expected,
                lambda: f"`{command}` prints {expected!r}, not {self.run(command)!r}",
            )
        else:
            assert self.run(command) == expected, command

    def close(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.communicate()


def wait_for_live_links(urls: list[str]) -> None:
    def are_live() -> bool:
        try:
            responses = [http.get(f"{url}v1/links").raise_for_status() for url in urls]
        except httpx.HTTPError:
            return False
        return [link["state"] for response in responses for link in response.json()["links"]] == ["live", "live"]

    with httpx.Client(trust_env=False) as http:
        wait_until(are_live, "both links are live", pause_s=0.1)


@pytest.mark.slow
@requires("curl")
@pytest.mark.parametrize("name", ["tutorial.md", pytest.param("tutorial-login.md", marks=requires("nginx"))])
def test_tutorial_commands_print_documented_output(tmp_path: Path, name: str) -> None:
    offset = free_port_range(PORT_COUNT) - FIRST_PORT
    page = re.sub(r"\b210\d\d\b", lambda port: str(int(port[0]) + offset), (ROOT / "docs" / name).read_text())
    (_, make_run), *steps = re.findall(r"^```(\w+)\n(.*?)^```", page, re.M | re.S)
    assert [text for language, text in steps if language != "console"] == ["k dc1\n", "s dc1\n"]
    start = re.fullmatch(r'make run ARGS="(.*) --base-port (\d+) --dir (\S+) (.*)"\n', make_run)
    assert start, make_run
    directory = tmp_path / start[3]
    directory.parent.mkdir()
    (tmp_path / ".venv").symlink_to(sys.prefix)
    (tmp_path / "docs").symlink_to(ROOT / "docs")

    arguments = shlex.split(f"{start[1]} {start[4]}")
    with closing(DevRun(directory, int(start[2]), *arguments)) as dev, closing(Shell(tmp_path)) as shell:
        urls = [dev.wait_for_line(rf"^node{number}: .*web UI (\S+)")[1] for number in (1, 4)]
        assert f"<{urls[1]}>" in page, "the page must name the web UI of dc2"
        wait_for_live_links(urls)
        for language, text in steps:
            if language == "console":
                for step in re.split(r"^\$ ", text, flags=re.M)[1:]:
                    shell.expect(*STEP_PATTERN.findall(step)[0])
                continue
            dev.send_command(text.strip())
            if text.startswith("k"):
                dev.wait_for_line("^node3 killed$")
            else:
                wait_for_live_links(urls)
        shell.run("wait")  # returns only if the page has stopped all background jobs
        assert dev.end(signal.SIGINT) == 0
