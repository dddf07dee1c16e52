"""Numbers with names that also equal their names."""

from __future__ import annotations

from enum import IntEnum


class NamedNumber(IntEnum):
    """A number of a protocol or a format. It is printed as its name and equals both: `kind == "PUT"`, `kind == 0`.

    As the key of a dict it is the number."""

    def __str__(self) -> str:
        return self.name

    def __eq__(self, other: object) -> bool:
        return self._name_ == other if isinstance(other, str) else int.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return self._name_ != other if isinstance(other, str) else int.__ne__(self, other)

    __hash__ = int.__hash__
