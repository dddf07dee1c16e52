"""Fuzz tests with arbitrary bytes from an unauthenticated peer.

A connection may raise only `Broken`, and must report the events of each call in order."""

from __future__ import annotations

from hypothesis import given, settings
from hypothesis import strategies as st

from tests.fuzz.targets.wire import PREFACE, listen, said, talk

SETTINGS = b"\0\0\0\4\0\0\0\0\0"
FRAME = st.builds(
    lambda kind, flags, stream, payload: (
        len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload
    ),
    st.integers(0, 12),
    st.sampled_from([0, 1, 4, 5, 8, 0x25, 255]),
    st.integers(0, 9),
    st.binary(max_size=60),
)


SAID = PREFACE + said()[0]


@settings(deadline=None)
@given(st.lists(st.binary(max_size=100), max_size=5))
def test_any_bytes(parts: list[bytes]) -> None:
    talk(parts)
    talk([PREFACE, SETTINGS, *parts])


@settings(deadline=None)
@given(st.lists(FRAME, max_size=12))
def test_any_frames(frames: list[bytes]) -> None:
    talk([PREFACE, SETTINGS, *frames])
    talk([SAID, *frames])


@settings(deadline=None, max_examples=200)
@given(
    st.lists(st.tuples(st.integers(len(PREFACE), len(SAID) - 1), st.integers(0, 255)), max_size=4),
    st.integers(1, len(SAID)),
)
def test_a_clients_bytes_with_some_of_them_changed(changes: list[tuple[int, int]], size: int) -> None:
    data = bytearray(SAID)
    for at, value in changes:
        data[at] = value
    talk([bytes(data[at : at + size]) for at in range(0, len(data), size)])


@settings(deadline=None)
@given(st.lists(FRAME, max_size=12))
def test_a_client_bears_any_frames_of_a_server(frames: list[bytes]) -> None:
    listen([SETTINGS, *frames])
