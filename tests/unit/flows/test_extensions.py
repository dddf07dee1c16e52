"""Tests of flow extensions, which store additional connection attributes in the application data of a record."""

import pytest
from hypothesis import given
from hypothesis import strategies as some

from rocinante.flows import FlowRecord, FlowTuple, decode_batch, encode_batch, iter_pairs, validate_batch
from rocinante.flows.extensions import MAGIC, ExtensionKind, pack_extensions, read_extensions, unpack_extensions

EXTENSIONS = some.dictionaries(some.integers(0, 255), some.binary(max_size=255), max_size=4)


@given(EXTENSIONS)
def test_extensions_round_trip(extensions: dict[int, bytes]) -> None:
    assert unpack_extensions(pack_extensions(extensions)) == extensions


def test_extension_encoding_matches_documentation() -> None:
    data = pack_extensions({ExtensionKind.TIMEOUT: (60).to_bytes(4), ExtensionKind.CUT: b""})
    assert data == b"RFX1\x02\x00\x03\x04\x00\x00\x00\x3c"


def test_no_extensions_encode_to_empty_bytes() -> None:
    assert pack_extensions({}) == b""


def test_oversized_extension_is_rejected() -> None:
    with pytest.raises(ValueError, match="256 bytes; the maximum is 255"):
        pack_extensions({200: bytes(256)})


@pytest.mark.parametrize("data", [b"", b"RF", b"a session", MAGIC + b"\x01", MAGIC + b"\x01\x05abcd"])
def test_foreign_application_data_has_no_extensions(data: bytes) -> None:
    assert unpack_extensions(data) == {}


@given(some.binary(max_size=64))
def test_unpack_extensions_tolerates_random_bytes(data: bytes) -> None:
    unpack_extensions(MAGIC + data)


def test_extensions_survive_batch_encoding() -> None:
    extensions = {ExtensionKind.CUT: b"", 77: b"of a later version"}
    original = FlowTuple.from_text("tcp", "192.0.2.7:41000", "203.0.113.9:443")
    (batch,) = encode_batch([FlowRecord(original, application_data=pack_extensions(extensions))])
    ((_, value),) = iter_pairs(batch, validate_batch(batch, records_max=1, bytes_max=len(batch)))
    assert read_extensions(value) == extensions
    assert decode_batch(batch)[0].application_data == pack_extensions(extensions)
    assert read_extensions(value[:110]) == {}
