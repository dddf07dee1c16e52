"""Messages that carry a code, so that no behavior depends on their wording."""

from typing import Self


class CodedText(str):
    """A message for people, and a stable `code` for programs. Text that is derived from it has no code."""

    __slots__ = ("code",)
    code: str

    def __new__(cls, code: str, text: str) -> Self:
        message = super().__new__(cls, text)
        message.code = code
        return message

    def __getnewargs__(self) -> tuple[str, str]:  # type: ignore[override]  # copies need both arguments
        return self.code, str(self)


def get_code(message: str) -> str:
    """Returns the code of a message, or "" if it has none."""
    return message.code if isinstance(message, CodedText) else ""
