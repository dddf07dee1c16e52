"""Tests of a pod's requests to the Kubernetes API and of its handling of API errors."""

import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.errors import InvalidArgument, Unavailable
from rocinante.kubernetes.stateful_set import ReplicaRange, StatefulSetClient, parse_pod_ordinal
from tests.unit.kubernetes.fake_api import FakeKubernetesApi


@pytest.fixture
def api(tmp_path: Path) -> Iterator[FakeKubernetesApi]:
    with FakeKubernetesApi(tmp_path, "app", replicas=3) as server:
        yield server


def make_client(api: FakeKubernetesApi, pod: str = "app-4") -> StatefulSetClient:
    return StatefulSetClient(pod, account_dir=api.account_dir, environment=api.environment)


def test_only_pods_beyond_replicas_are_scaled_down(api: FakeKubernetesApi) -> None:
    assert [make_client(api).fetch_replicas().keeps_pod(ordinal) for ordinal in range(5)] == [
        True,
        True,
        True,
        False,
        False,
    ]


def test_replica_range_honors_start_ordinal(api: FakeKubernetesApi) -> None:
    api.spec = {"ordinals": {"start": 2}}
    assert [make_client(api).fetch_replicas().keeps_pod(ordinal) for ordinal in range(6)] == [
        False,
        False,
        True,
        True,
        True,
        False,
    ]


def test_stopping_entire_cluster_keeps_members(api: FakeKubernetesApi) -> None:
    for stop in (lambda: setattr(api, "replicas", 0), lambda: setattr(api, "exists", False)):
        stop()
        assert make_client(api).fetch_replicas().keeps_pod(4)
    api.exists, api.replicas, api.metadata = True, 3, {"deletionTimestamp": "2026-01-01T00:00:00Z"}
    assert make_client(api).fetch_replicas().keeps_pod(4)


def test_config_map_records_bootstrap(api: FakeKubernetesApi) -> None:
    assert not make_client(api).is_bootstrapped()
    make_client(api).mark_bootstrapped("00000000000000ff")
    assert api.config_map_data == {"begun": "00000000000000ff"}
    assert make_client(api).is_bootstrapped()
    api.exists = False
    with pytest.raises(Unavailable, match="ConfigMap app not found in namespace shop"):
        make_client(api).is_bootstrapped()


def test_rejected_request_error_includes_path_and_reason(api: FakeKubernetesApi) -> None:
    stateful_set = make_client(api)
    # The token is read for each request, because Kubernetes rotates it.
    (api.account_dir / "token").write_text("another")
    with pytest.raises(Unavailable, match=r"rejected GET /apis/.*/app: 403 this service account may not do that"):
        stateful_set.fetch_replicas()


def test_api_client_disables_strict_x509_checks(api: FakeKubernetesApi, monkeypatch: pytest.MonkeyPatch) -> None:
    """From version 3.13, Python by default rejects CA certificates that lack certain extensions."""
    contexts = []

    def strict_context(cafile: str) -> ssl.SSLContext:
        contexts.append(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        contexts[0].load_verify_locations(cafile)
        contexts[0].verify_flags |= ssl.VERIFY_X509_STRICT
        return contexts[0]

    monkeypatch.setattr(ssl, "create_default_context", strict_context)
    assert make_client(api).fetch_replicas().keeps_pod(0)
    assert not contexts[0].verify_flags & ssl.VERIFY_X509_STRICT


def test_unreachable_api_raises_unavailable(api: FakeKubernetesApi) -> None:
    stateful_set = StatefulSetClient(
        "app-0", account_dir=api.account_dir, environment={**api.environment, "KUBERNETES_SERVICE_PORT": "1"}
    )
    with pytest.raises(Unavailable, match="request to the Kubernetes API failed"):
        stateful_set.fetch_replicas()


@pytest.mark.parametrize("name", ["app", "app-", "-1", "app-x"])
def test_invalid_pod_name_is_rejected(api: FakeKubernetesApi, name: str) -> None:
    with pytest.raises(InvalidArgument, match="expected NAME-0"):
        make_client(api, name)


def test_error_outside_kubernetes_suggests_node_command(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="use `rocinante node`"):
        StatefulSetClient("app-0", account_dir=tmp_path, environment={})


def test_ordinal_requires_matching_stateful_set_name() -> None:
    assert [parse_pod_ordinal(name, "a-1") for name in ("a-1-0", "a-1-12", "a-1", "b-1", "node1")] == [
        0,
        12,
        None,
        None,
        None,
    ]
    assert ReplicaRange(0, 1).keeps_pod(0)
