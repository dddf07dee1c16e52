"""Byte-level fuzz targets: one `FuzzTarget` per decoder, run by `make test-all` and `make fuzz`.

`run_input(data)` accepts any bytes. It returns if they are decoded or rejected with the documented error; any other
exception is a bug. A target also checks the decoder's invariants for accepted input, mainly round trips. `seeds()`
returns valid inputs from which mutation starts."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

CORPUS: Final = Path(__file__).resolve().parents[1] / "corpus"
"""Has one directory per target, with inputs that once failed and a few with high coverage. `make test-all` replays
them all."""


@dataclass(frozen=True, slots=True)
class FuzzTarget:
    name: str
    run_input: Callable[[bytes], None]
    seeds: Callable[[], list[bytes]]
    bytes_max: int = 4096
    examples: int = 200
    """Number of Hypothesis examples in `make test-all`."""


def list_corpus_files(target: FuzzTarget) -> list[Path]:
    """Returns the target's files in `CORPUS`, in sorted order."""
    return sorted(path for path in (CORPUS / target.name).glob("*") if path.is_file())
