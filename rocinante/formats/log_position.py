"""The text form of a position in the log, from which a stream of changes resumes: `INDEX` or `INDEX-HISTORY`.

A cluster that is wiped, restored or rolled back can reuse indexes. The history token (`state/log_epochs.py`) identifies
the log that the index belongs to."""

import re
from typing import Final, NamedTuple

from rocinante.errors import InvalidArgument

POSITION_PATTERN: Final = "[0-9]{1,18}(-[0-9a-f]{32})?"


class LogPosition(NamedTuple):
    log_index: int = 0
    history: bytes = b""

    def __str__(self) -> str:
        return f"{self.log_index}-{self.history.hex()}" if self.history else str(self.log_index)

    @classmethod
    def parse(cls, field: str, text: str) -> LogPosition:
        """Parses the text form. Raises InvalidArgument for `field`."""
        if not re.fullmatch(POSITION_PATTERN, text):
            raise InvalidArgument(field, f"must be the position of an earlier event or a log index, not {text[:60]!r}")
        index, _, history = text.partition("-")
        return cls(int(index), bytes.fromhex(history))
