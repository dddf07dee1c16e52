"""Fuzzes the hash index against a dict."""

from typing import Final

from tests.fuzz.targets import FuzzTarget
from tests.support.index_model import IndexModel


def fuzz_index(data: bytes) -> None:
    """Runs index operations. The first byte seeds the hash; each following group is an operation, a key count and the
    keys."""
    if not data:
        return
    indexed = IndexModel(bytes((data[0],)) * 32)
    offset = 1
    while offset + 2 < len(data):
        operation, count = data[offset], data[offset + 1]
        numbers = [number << 32 for number in data[offset + 2 : offset + 2 + count]]
        offset += 2 + count
        if operation % 3:
            indexed.put(numbers)
        else:
            indexed.drop([number for number in dict.fromkeys(numbers) if number in indexed.expected])
    indexed.check([1, 2, 3])


def index_seeds() -> list[bytes]:
    keys = bytes(range(200))
    return [
        b"\x07" + b"\x01\xc8" + keys + b"\x00\x64" + keys[:100] + b"\x01\x96" + keys[50:] + b"\x01\x02\x05\x05",
        b"\x00" + b"\x01\x14" + keys[:20] + b"\x00\x0a" + keys[:10] + b"\x01\x03\x01\x01\x01",
    ]


TARGETS: Final = [
    FuzzTarget("index", fuzz_index, index_seeds, 1024, 60),
]
