"""Reads packets from a pcap or pcapng file, from standard input, or from a file that is still growing. It uses no
threads: it reads the available data and waits for a pipe with `select`.

The input may be compressed, as written by `tcpdump -w - | gzip` or Wireshark, and is decompressed incrementally. Python
supports gzip, bzip2, xz and zstd."""

import bz2
import lzma
import os
import select
import stat
import time
import zlib
from collections.abc import Callable, Iterable, Iterator
from compression import zstd
from pathlib import Path
from typing import Final, Protocol

from rocinante.agents.clock import PacketClock
from rocinante.agents.errors import AgentError
from rocinante.agents.sniffer import constants
from rocinante.agents.sniffer.capture import (
    BpfFilter,
    Endpoint,
    PacketSink,
    SkippedFrameCounter,
    check_filter,
    compile_filter,
)
from rocinante.agents.sniffer.packet import PacketDecoder, get_decoder
from rocinante.agents.sniffer.pcap_parser import CapturedFrame, PcapFormatError, PcapParser
from rocinante.errors import EXIT_USAGE

STDIN: Final = "-"
_STDIN_FD: Final = 0
_LinkHandler = tuple[PacketDecoder, BpfFilter | None]


class FileCapture:
    """A `PacketSource` that reads from a capture file or standard input."""

    def __init__(self, name: str, *, expression: str = "", follow: bool = False) -> None:
        """Opens the capture file `name`, or standard input if it is `-`. Raises AgentError if the file cannot be opened
        or the filter is invalid. Errors in the contents are raised by `read`."""
        if expression:
            check_filter(expression)
        self.skipped = SkippedFrameCounter()
        self._display_name = "standard input" if name == STDIN else name
        self._expression = expression
        self._follow = follow and name != STDIN
        self._decompressor = StreamDecompressor()
        self._chunks: Iterator[bytes] = iter(())
        """Chunks that have been read but not yet processed. A few compressed bytes can expand to many."""
        self._parser = PcapParser()
        self._clock = PacketClock()
        self._link_handlers: dict[int, _LinkHandler | str] = {}
        self._is_exhausted = False
        self._packet_count = 0
        self._fd = os.dup(_STDIN_FD) if name == STDIN else _open_file(name)
        self.is_pausable = stat.S_ISREG(os.fstat(self._fd).st_mode)

    def read(self, sink: PacketSink, timeout_s: float) -> int:
        previous_count = self._packet_count
        try:
            chunk = next(self._chunks, None)
            if chunk is not None:
                self._process_chunk(chunk, sink)
            elif select.select([self._fd], [], [], timeout_s)[0]:
                data = os.read(self._fd, constants.READ_CHUNK_BYTES)
                self._chunks = self._decompressor.feed(data)
                if not data:
                    self._handle_eof(sink, timeout_s)
        except (PcapFormatError, DecompressionError) as error:
            raise AgentError(f"--pcap {self._display_name}: {error}, after {self._packet_count} packets") from error
        return self._packet_count - previous_count

    def _process_chunk(self, data: bytes, sink: PacketSink) -> None:
        for frame in self._parser.feed(data):
            self._packet_count += 1
            self._process_frame(frame, sink)

    def _handle_eof(self, sink: PacketSink, timeout_s: float) -> None:
        if self._follow:
            time.sleep(min(timeout_s, constants.FOLLOW_INTERVAL_S))  # select cannot wait for a file to grow
            return
        self._is_exhausted = True
        self._process_chunk(self._decompressor.finish(), sink)
        self._parser.finish()

    def _process_frame(self, frame: CapturedFrame, sink: PacketSink) -> None:
        time_ms = self._clock.advance(frame.time_ms)
        handler = self._link_handlers.get(frame.link_type) or self._create_link_type_handler(frame.link_type)
        if isinstance(handler, str):
            self.skipped.count_unsupported_packet(handler)
            return
        decode, bpf_filter = handler
        if bpf_filter is None or bpf_filter.matches(frame):
            packet = self.skipped.decode_or_count(decode, frame.data, frame.wire_bytes)
            if packet is not None:
                sink(packet, time_ms)

    def _create_link_type_handler(self, link_type: int) -> _LinkHandler | str:
        """Returns and caches the decoder and filter for a link type, or a label for counting its packets if it is
        unsupported. Other interfaces in the file may still be readable."""
        handler: _LinkHandler | str
        try:
            handler = get_decoder(link_type), compile_filter(self._expression, link_type) if self._expression else None
        except ValueError as error:
            if not self._parser.has_interfaces:
                raise AgentError(f"--pcap {self._display_name}: {error}") from error
            handler = f"link type {link_type}"
        self._link_handlers[link_type] = handler
        return handler

    @property
    def is_exhausted(self) -> bool:
        return self._is_exhausted

    def exclude_endpoints(self, endpoints: Iterable[Endpoint]) -> None:
        """Does nothing, because a file contains these packets regardless and the tracker filters them out."""

    def count_dropped(self) -> int:
        return 0

    def close(self) -> None:
        os.close(self._fd)


def _open_file(name: str) -> int:
    try:
        if Path(name).is_dir():
            raise IsADirectoryError(21, "is a directory", name)
        return os.open(name, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise AgentError(f"--pcap {name}: {error.strerror}", EXIT_USAGE) from error


class DecompressionError(Exception):
    """Raised when compressed input cannot be read. The message gives the reason or names a program that can decompress
    it."""


_DECOMPRESSOR_ERRORS: Final = (OSError, EOFError, lzma.LZMAError, zlib.error, zstd.ZstdError)


class _Decompressor(Protocol):
    """Common interface of the bz2, lzma and zstd decompressors."""

    @property
    def eof(self) -> bool: ...
    @property
    def needs_input(self) -> bool: ...
    @property
    def unused_data(self) -> bytes: ...
    def decompress(self, data: bytes, max_length: int = -1) -> bytes: ...


class _GzipDecompressor:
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


def _reject_lz4() -> _Decompressor:
    raise DecompressionError("lz4 compression is not supported; use: lz4 -dc FILE | … --pcap -")


_DECOMPRESSORS_BY_MAGIC: Final[dict[bytes, Callable[[], _Decompressor]]] = {
    b"\x1f\x8b": _GzipDecompressor,
    b"BZh": bz2.BZ2Decompressor,
    b"\xfd7zXZ\0": lzma.LZMADecompressor,
    b"\x28\xb5\x2f\xfd": zstd.ZstdDecompressor,
    b"\x04\x22\x4d\x18": _reject_lz4,
}


class StreamDecompressor:
    """Detects the compression format of a stream and decompresses it. Uncompressed data passes through unchanged."""

    def __init__(self) -> None:
        self._buffered_prefix = b""
        """Initial bytes of the stream, buffered until there are enough to detect the format."""
        self._magic = b""
        self._stream: _Decompressor | None = None
        self._is_uncompressed = False

    def feed(self, data: bytes) -> Iterator[bytes]:
        """Yields the decompressed data in chunks of at most `READ_CHUNK_BYTES`. Raises DecompressionError if the data
        cannot be decompressed."""
        while data or self._stream is not None:
            if self._stream is None:
                data, self._buffered_prefix = self._buffered_prefix + data, b""
                self._detect_format(data)
                if self._stream is None:
                    if self._is_uncompressed:
                        yield data
                    return
            chunk = self._decompress(data)
            data = b""
            if chunk:
                yield chunk
            if self._stream.eof:
                data, self._stream = self._stream.unused_data, None  # another stream may follow, as in `cat a.gz b.gz`
            elif self._stream.needs_input:
                return

    def finish(self) -> bytes:
        """Signals the end of the input and returns any bytes that were too few to detect the format. Raises
        DecompressionError if a compressed stream is incomplete."""
        if self._stream is not None:
            raise DecompressionError("the compressed data is truncated")
        return b"" if self._magic else self._buffered_prefix

    def _detect_format(self, data: bytes) -> None:
        """Detects whether `data` starts a compressed stream or is uncompressed, and buffers it if it is too short to
        tell. Trailing data after a compressed stream is ignored, as gzip does."""
        if self._is_uncompressed:
            return
        for magic, factory in _DECOMPRESSORS_BY_MAGIC.items():
            if self._magic and magic != self._magic:
                continue
            if data.startswith(magic):
                self._magic, self._stream = magic, factory()
                return
            if magic.startswith(data):
                self._buffered_prefix = data
                return
        self._is_uncompressed = not self._magic

    def _decompress(self, data: bytes) -> bytes:
        assert self._stream is not None
        try:
            return self._stream.decompress(data, constants.READ_CHUNK_BYTES)
        except _DECOMPRESSOR_ERRORS as error:
            raise DecompressionError(f"the compressed data is corrupt: {error}") from error
