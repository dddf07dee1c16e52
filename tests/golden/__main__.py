"""Records the golden files again. Review their diff before you commit it."""

from tests.golden.outputs import DIRECTORY, OUTPUTS

for name, generate in OUTPUTS.items():
    (DIRECTORY / name).parent.mkdir(exist_ok=True)
    (DIRECTORY / name).write_text(generate())
