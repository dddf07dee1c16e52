"""Keys that are difficult to encode, shared by the gRPC and REST tests."""

from rocinante.limits import KEY_BYTES_MAX

EDGE_CASE_KEYS = [
    b"plain",
    "grün".encode(),
    b"\x00",
    b"\xff\xfe",
    b"a/b/c",
    b"with space",
    b"\n\x1b[31m",
    b"x" * KEY_BYTES_MAX,
]
