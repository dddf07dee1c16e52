"""Tests that a `FrozenRecord` behaves like a frozen dataclass."""

import pickle
from dataclasses import FrozenInstanceError, asdict, field, fields, replace
from typing import ClassVar

import pytest

from rocinante.records import FrozenRecord


class Server(FrozenRecord):
    host: str
    port: int = field(default=80, metadata={"key": "port"})
    scheme: ClassVar[str] = "http"


class NamedServer(Server):
    name: str = ""


class OtherServer(Server):
    pass


def test_record_takes_positional_named_and_default_values():
    assert asdict(NamedServer("a", name="web")) == {"host": "a", "port": 80, "name": "web"}


@pytest.mark.parametrize(
    ("args", "kwargs", "message"),
    [
        ((), {"port": 1}, "requires the arguments: host"),
        (("a", 1, 2), {}, "takes at most 2 arguments"),
        (("a",), {"host": "b"}, "unknown or repeated arguments: host"),
        (("a",), {"scheme": "ftp"}, "unknown or repeated arguments: scheme"),
    ],
)
def test_record_rejects_wrong_arguments(args, kwargs, message):
    with pytest.raises(TypeError, match=message):
        Server(*args, **kwargs)


def test_record_cannot_be_changed():
    server = Server("a")
    with pytest.raises(FrozenInstanceError):
        server.port = 1
    with pytest.raises(FrozenInstanceError):
        del server.port


def test_records_are_equal_if_their_class_and_values_are():
    assert {Server("a", 80), Server(port=80, host="a")} == {Server("a")}
    assert Server("a") != Server("a", 81)
    assert Server("a") != OtherServer("a")


def test_record_shows_its_fields_in_declared_order():
    assert repr(Server(port=1, host="a")) == "Server(host='a', port=1)"


def test_record_works_with_dataclass_functions_and_pickle():
    assert replace(Server("a"), port=1) == Server("a", 1)
    assert fields(Server)[1].metadata == {"key": "port"}
    assert pickle.loads(pickle.dumps(Server("a"))) == Server("a")
