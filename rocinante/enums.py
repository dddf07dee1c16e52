"""An integer enum whose members also compare equal to their names."""

from enum import IntEnum


class NamedIntEnum(IntEnum):
    """An integer enum for protocol and file format constants that equals both its name and its value.

    For example, `kind == "PUT"` and `kind == 0` are both true. A member prints as its name and hashes as its integer
    value."""

    def __str__(self) -> str:
        return self.name

    def __eq__(self, other: object) -> bool:
        return self._name_ == other if isinstance(other, str) else int.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return self._name_ != other if isinstance(other, str) else int.__ne__(self, other)

    __hash__ = int.__hash__
