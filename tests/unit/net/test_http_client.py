"""Tests of `send_request`."""

import ssl
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from rocinante.net.http_client import ConnectFailed, send_request
from tests.unit.kubernetes.fake_api import FakeKubernetesApi

Get = Callable[..., tuple[int, bytes]]


@pytest.fixture
def get(tmp_path: Path) -> Iterator[Get]:
    with FakeKubernetesApi(tmp_path, "app") as api:
        address = "127.0.0.1", int(api.environment["KUBERNETES_SERVICE_PORT"])
        tls = ssl.create_default_context(cafile=api.account_dir / "ca.crt")
        yield partial(send_request, "GET", address, "/", headers={}, tls=tls, timeout_s=10, bytes_max=7)


def test_body_is_limited(get: Get) -> None:
    assert get() == (403, b'{"kind"')


def test_certificate_must_match_server_name(get: Get) -> None:
    with pytest.raises(ConnectFailed, match=r"not valid for 'other\.example'"):
        get(server_name="other.example")


def test_failure_after_connecting_is_not_a_failed_connection(get: Get) -> None:
    with pytest.raises(OSError) as raised:
        get(tls=None)
    assert not isinstance(raised.value, ConnectFailed)
