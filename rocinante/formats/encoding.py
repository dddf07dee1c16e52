"""Decodes text files as editors save them: UTF-8 with or without a byte-order mark, UTF-16 and UTF-32 (Windows'
"Unicode")."""

from __future__ import annotations


def decode_text(content: bytes, errors: str = "strict") -> str:
    """The text without the byte-order mark. Raises UnicodeDecodeError."""
    import json  # loaded only where there is a file

    # RFC 4627's rule for JSON holds for all text that begins with two ASCII characters or with a mark.
    return content.decode(json.detect_encoding(content), errors)
