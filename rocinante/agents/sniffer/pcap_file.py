"""Reads packets from a pcap or pcapng file, from standard input, or from a file that is still growing. It uses no
threads: it reads the available data and waits for a pipe with `select`.

The input may be compressed, as written by `tcpdump -w - | gzip` or Wireshark, and is decompressed incrementally. Python
supports gzip, bzip2 and xz, and zstd since version 3.14."""

from __future__ import annotations

import bz2
import lzma
import os
import select
import stat
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from importlib import import_module
from pathlib import Path
from typing import Final, Protocol

from rocinante.agents.clock import PacketClock
from rocinante.agents.errors import AgentError
from rocinante.agents.sniffer import bounds
from rocinante.agents.sniffer.capture import Endpoint, Program, Sink, Tally, check_filter, compile_filter
from rocinante.agents.sniffer.packet import Decoder, decoder
from rocinante.agents.sniffer.pcap_parser import CaptureReader, FormatError, Frame
from rocinante.errors import EXIT_USAGE

STDIN: Final = "-"
_STDIN: Final = 0
_Link = tuple[Decoder, Program | None]


class FileCapture:
    """A `PacketSource` that reads from a capture file or standard input."""

    def __init__(self, name: str, *, expression: str = "", follow: bool = False) -> None:
        """Opens the capture file `name`, or standard input if it is `-`. Raises AgentError if the file cannot be opened
        or the filter is invalid. Errors in the contents are raised by `read`."""
        if expression:
            check_filter(expression)
        self.tally = Tally()
        self._title = "standard input" if name == STDIN else name
        self._expression = expression
        self._follow = follow and name != STDIN
        self._unpacker = Unpacker()
        self._pieces: Iterator[bytes] = iter(())
        """Chunks that have been read but not yet processed. A few compressed bytes can expand to many."""
        self._reader = CaptureReader()
        self._clock = PacketClock()
        self._links: dict[int, _Link | str] = {}
        self._ended = False
        self._packets = 0
        self._file = os.dup(_STDIN) if name == STDIN else _open(name)
        self.can_wait = stat.S_ISREG(os.fstat(self._file).st_mode)

    def read(self, sink: Sink, timeout_s: float) -> int:
        before = self._packets
        try:
            piece = next(self._pieces, None)
            if piece is not None:
                self._take(piece, sink)
            elif select.select([self._file], [], [], timeout_s)[0]:
                data = os.read(self._file, bounds.READ_BYTES)
                self._pieces = self._unpacker.feed(data)
                if not data:
                    self._at_end(sink, timeout_s)
        except (FormatError, Damaged) as error:
            raise AgentError(f"--pcap {self._title}: {error}, after {self._packets} packets") from error
        return self._packets - before

    def _take(self, data: bytes, sink: Sink) -> None:
        for frame in self._reader.feed(data):
            self._packets += 1
            self._give(frame, sink)

    def _at_end(self, sink: Sink, timeout_s: float) -> None:
        if self._follow:
            time.sleep(min(timeout_s, bounds.FOLLOW_INTERVAL_S))  # select cannot wait for a file to grow
            return
        self._ended = True
        self._take(self._unpacker.end(), sink)
        self._reader.end()

    def _give(self, frame: Frame, sink: Sink) -> None:
        time_ms = self._clock.at(frame.time_ms)
        found = self._links.get(frame.link_type) or self._link(frame.link_type)
        if isinstance(found, str):
            self.tally.count(found)
            return
        decode, program = found
        if program is None or program.matches(frame):
            packet = self.tally.decoded(decode, frame.data, frame.wire_bytes)
            if packet is not None:
                sink(packet, time_ms)

    def _link(self, link_type: int) -> _Link | str:
        """Returns and caches the decoder and filter for a link type, or a label for counting its packets if it is
        unsupported. Other interfaces in the file may still be readable."""
        found: _Link | str
        try:
            found = decoder(link_type), compile_filter(self._expression, link_type) if self._expression else None
        except ValueError as error:
            if not self._reader.has_interfaces:
                raise AgentError(f"--pcap {self._title}: {error}") from error
            found = f"link type {link_type}"
        self._links[link_type] = found
        return found

    @property
    def ended(self) -> bool:
        return self._ended

    def leave_out(self, endpoints: Iterable[Endpoint]) -> None:
        """Does nothing, because a file contains these packets regardless and the tracker filters them out."""

    def dropped(self) -> int:
        return 0

    def close(self) -> None:
        os.close(self._file)


def _open(name: str) -> int:
    try:
        if Path(name).is_dir():
            raise IsADirectoryError(21, "is a directory", name)
        return os.open(name, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise AgentError(f"--pcap {name}: {error.strerror}", EXIT_USAGE) from error


class Damaged(Exception):
    """Raised when compressed input cannot be read. The message gives the reason or names a program that can decompress
    it."""


_ERRORS: Final[set[type[Exception]]] = {OSError, EOFError, lzma.LZMAError, zlib.error}


class _Stream(Protocol):
    """Common interface of the bz2, lzma and zstd decompressors."""

    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int = -1) -> bytes: ...


class _Gzip:
    """Adapts zlib's gzip decompressor to the `_Decompressor` interface."""

    def __init__(self) -> None:
        self._inner = zlib.decompressobj(wbits=16 + zlib.MAX_WBITS)

    @property
    def eof(self) -> bool:
        return self._inner.eof

    @property
    def needs_input(self) -> bool:
        return not self._inner.unconsumed_tail

    @property
    def unused_data(self) -> bytes:
        return self._inner.unused_data

    def decompress(self, data: bytes, max_length: int = -1) -> bytes:
        return self._inner.decompress(self._inner.unconsumed_tail + data, max_length)


def _zstd() -> _Stream:
    try:
        module = import_module("compression.zstd")
    except ImportError:
        raise Damaged("zstd compression is not supported by this Python version; use: zstd -dc FILE | … --pcap -") from None
    _ERRORS.add(module.ZstdError)
    made: _Stream = module.ZstdDecompressor()
    return made


def _lz4() -> _Stream:
    raise Damaged("lz4 compression is not supported; use: lz4 -dc FILE | … --pcap -")


_KINDS: Final[dict[bytes, Callable[[], _Stream]]] = {
    b"\x1f\x8b": _Gzip,
    b"BZh": bz2.BZ2Decompressor,
    b"\xfd7zXZ\0": lzma.LZMADecompressor,
    b"\x28\xb5\x2f\xfd": _zstd,
    b"\x04\x22\x4d\x18": _lz4,
}


class Unpacker:
    """Detects the compression format of a stream and decompresses it. Uncompressed data passes through unchanged."""

    def __init__(self) -> None:
        self._begun = b""
        """Initial bytes of the stream, buffered until there are enough to detect the format."""
        self._magic = b""
        self._stream: _Stream | None = None
        self._plain = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the decompressed data in chunks of at most `READ_CHUNK_BYTES`. Raises DecompressionError if the data
        cannot be decompressed."""
        while data or self._stream is not None:
            if self._stream is None:
                data, self._begun = self._begun + data, b""
                self._begin(data)
                if self._stream is None:
                    if self._plain:
                        yield data
                    return
            piece = self._decompress(data)
            data = b""
            if piece:
                yield piece
            if self._stream.eof:
                data, self._stream = self._stream.unused_data, None  # another stream may follow, as in `cat a.gz b.gz`
            elif self._stream.needs_input:
                return

    def end(self) -> bytes:
        """Signals the end of the input and returns any bytes that were too few to detect the format. Raises
        DecompressionError if a compressed stream is incomplete."""
        if self._stream is not None:
            raise Damaged("the compressed data is truncated")
        return b"" if self._magic else self._begun

    def _begin(self, data: bytes) -> None:
        """Detects whether `data` starts a compressed stream or is uncompressed, and buffers it if it is too short to
        tell. Trailing data after a compressed stream is ignored, as gzip does."""
        if self._plain:
            return
        for magic, make in _KINDS.items():
            if self._magic and magic != self._magic:
                continue
            if data.startswith(magic):
                self._magic, self._stream = magic, make()
                return
            if magic.startswith(data):
                self._begun = data
                return
        self._plain = not self._magic

    def _decompress(self, data: bytes) -> bytes:
        assert self._stream is not None
        try:
            return self._stream.decompress(data, bounds.READ_BYTES)
        except tuple(_ERRORS) as error:
            raise Damaged(f"the compressed data is corrupt: {error}") from error
