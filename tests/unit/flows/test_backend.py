"""Tests that a backend with a string address works as a socket address, and is the same as its packed form."""

import json
import pickle

import pytest

from rocinante.flows import Backend, FlowError, FlowRecord, encode_batch
from rocinante.flows.key import parse_address
from rocinante.formats.flow_json import record_to_json
from rocinante.formats.flow_messages import record_to_message

FLOW = "tcp 192.0.2.1:1 > 198.51.100.7:443"
either_family = pytest.mark.parametrize("host", ["10.0.0.5", "2001:db8::5", "1::2"])


@either_family
def test_backend_keeps_a_string_address_in_its_tuple(host: str) -> None:
    backend = Backend(host, 80)
    assert json.loads(json.dumps(backend)) == [host, 80]
    assert backend == (host, 80)
    assert tuple(pickle.loads(pickle.dumps(backend))) == (host, 80)
    assert backend._replace(port=81) == (host, 81)


@either_family
def test_backend_with_a_string_address_equals_its_packed_form(host: str) -> None:
    address = parse_address(host, "backend")
    text, packed = Backend(host, 80), Backend(address, 80)
    assert (text.address, text.host) == (address, host)
    assert text == packed == text == (address, 80)
    assert len({text, packed, str(packed)}) == 1
    assert all(text != other for other in (Backend(address, 81), Backend("10.0.0.6", 80), "web", None, ()))


def test_backends_sort_by_address_in_either_form() -> None:
    low, middle, high = Backend("10.0.0.2", 80), Backend(bytes((10, 0, 0, 9)), 80), Backend("10.0.0.10", 80)
    assert sorted([high, low, middle]) == [low, middle, high]
    assert low <= middle <= high >= middle > low


@either_family
def test_both_forms_of_a_backend_encode_alike(host: str) -> None:
    text, packed = (FlowRecord(FLOW, backend=Backend(address, 80)) for address in (host, parse_address(host, "")))
    assert encode_batch([text]) == encode_batch([packed])
    assert record_to_json(text, "dc1") == record_to_json(packed, "dc1")
    assert record_to_message(text) == record_to_message(packed)


def test_backend_with_a_host_name_fails_when_it_is_encoded() -> None:
    backend = Backend("web1", 80)
    assert backend in {Backend("web1", 80)}
    with pytest.raises(FlowError, match=r"backend\.address"):
        encode_batch([FlowRecord(FLOW, backend=backend)])
