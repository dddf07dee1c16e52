"""Keeps a copy of the configuration that an agent has accepted, so that a typo cannot prevent its next start."""

import json
import logging
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from rocinante.errors import ConfigError
from rocinante.files import write_file_atomically
from rocinante.limits import MIB

log = logging.getLogger(__name__)

_FILE_BYTES_MAX = 64 * MIB


class LastValidFiles:
    """The copy of the files that `list_files` returns. Without a `directory`, there is none. All methods block."""

    def __init__(self, directory: Path | None, list_files: Callable[[], Sequence[Path]]) -> None:
        self._path = directory and directory / "last-valid.json"
        self._list_files = list_files

    def load_at_start[T](self, load: Callable[[Sequence[Path]], T], paths: Sequence[Path]) -> tuple[T, str]:
        """Loads `paths`, or else the copy, and then also returns their error. Raises ConfigError if both fail."""
        texts = self.read()
        try:
            result = load(paths)
        except ConfigError as error:
            if self._path is not None:
                with suppress(OSError, ValueError, TypeError, ConfigError):
                    result = _load_copy(self._path, load)
                    for problem in error.problems:
                        log.warning("starting with the last valid configuration: %s", problem)
                    return result, error.problems[0]
            raise
        self.save(texts)
        return result, ""

    def read(self) -> list[str] | None:
        """Returns the files' contents for `save`. Call it before they are loaded."""
        with suppress(OSError):
            files = self._list_files() if self._path else ()
            if files and all(file.is_file() and file.stat().st_size <= _FILE_BYTES_MAX for file in files):
                return [file.read_bytes().decode("latin-1") for file in files]
        return None

    def save(self, texts: list[str] | None) -> None:
        """Stores the contents after they were accepted, unless the files have changed in the meantime."""
        if self._path is None or texts is None or texts != self.read():
            return
        data = json.dumps(texts).encode()
        try:
            if not (self._path.exists() and self._path.read_bytes() == data):
                self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                write_file_atomically(self._path, data, sync="content")
        except OSError as error:
            log.warning("cannot keep the last valid configuration in %s: %s", self._path, error.strerror)


def _load_copy[T](path: Path, load: Callable[[Sequence[Path]], T]) -> T:
    with tempfile.TemporaryDirectory(dir=path.parent) as directory:
        files = {Path(directory, f"{number}.yaml"): text for number, text in enumerate(json.loads(path.read_bytes()))}
        for file, text in files.items():
            file.write_text(text, "latin-1", newline="")
        return load(list(files))
