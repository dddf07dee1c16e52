"""Decodes text files in the encodings that editors use: UTF-8 with or without a byte order mark, UTF-16 (called
"Unicode" on Windows) and UTF-32."""

import json


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Detects the encoding of `content` and returns the text without its byte order mark. Raises UnicodeDecodeError."""
    if content.isascii() and b"\0" not in content:  # spares a short command the import of `json`
        return content.decode()
    # The detection rule for JSON in RFC 4627 works for any text that starts with two ASCII characters or a byte order
    # mark.
    return content.decode(json.detect_encoding(content), errors)
