"""Tests which backends of other datacenters a generated HAProxy file gets."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from rocinante.backends.settings import ServiceConfig
from rocinante.cli import remote_backends


@pytest.mark.parametrize(
    ("links", "listers", "expected", "warns"),
    [
        (["dc2"], ("dc2",), ["10.0.0.2:80"], False),
        (["dc2"], ("dc1",), [], True),
        ([], ("dc1",), [], False),
    ],
)
def test_linked_cluster_without_remote_backends_gives_a_warning(links, listers, expected, warns, monkeypatch, capsys):
    status = SimpleNamespace(backends=[SimpleNamespace(address="10.0.0.2:80", datacenters=listers)])
    client = SimpleNamespace(
        cluster=SimpleNamespace(status=lambda: SimpleNamespace(datacenter="dc1")),
        backends=SimpleNamespace(list=lambda *_, **__: [status]),
        links=lambda: links,
    )
    settings = SimpleNamespace(config=None, cluster="node1", connect=lambda: nullcontext(client))
    monkeypatch.setattr(remote_backends, "load_node_config", lambda _: None)
    found = remote_backends.query_remote_backends(settings, [ServiceConfig("web", ())])
    assert list(map(str, found["web"])) == expected
    assert ("generate this file again" in capsys.readouterr().err) == warns
