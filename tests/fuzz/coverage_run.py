"""Runs one fuzz target under atheris in its own process.

Usage: `python -m tests.fuzz.coverage_run MODULE TARGET -libFuzzer-options DIRECTORY…`.

atheris instruments modules at import time to record branch coverage. This is slow, so only the module in `targets/`
that defines the target is imported, with its dependencies. libFuzzer terminates the process itself. After an exception,
it saves the input and exits with status 77."""

import importlib
import logging
import os
import sys

import atheris

from tests.fuzz.targets import FuzzTarget
from tests.support import interpreted


def main() -> None:
    module, name, *options = sys.argv[1:]
    if interpreted.ENV_VAR in os.environ:
        interpreted.import_from_source()
    with atheris.instrument_imports(include=["rocinante", "dpkt"], enable_loader_override=False):
        targets: list[FuzzTarget] = importlib.import_module(module).TARGETS
    logging.disable(logging.CRITICAL)
    run_input = next(target.run_input for target in targets if target.name == name)

    def test_one_input(data: bytes) -> None:
        run_input(bytes(data))

    atheris.Setup([sys.argv[0], *options], test_one_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
