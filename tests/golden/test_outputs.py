"""Compares the generated configurations with their golden files."""

import pytest

from tests.golden.outputs import DIRECTORY, OUTPUTS


@pytest.mark.parametrize("name", OUTPUTS)
def test_output_matches_its_golden_file(name):
    assert OUTPUTS[name]() == (DIRECTORY / name).read_text(), "if this is intended, run `python -m tests.golden`"


def test_every_golden_file_has_a_generator():
    files = {str(path.relative_to(DIRECTORY)) for path in DIRECTORY.glob("[a-z]*/*")}
    assert files <= OUTPUTS.keys()
