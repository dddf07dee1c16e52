"""Tests of a pod's requests to the Kubernetes API and of its handling of API errors."""

from __future__ import annotations

import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from rocinante.errors import InvalidArgument, Unavailable
from rocinante.kubernetes.stateful_set import Replicas, StatefulSet, ordinal_of
from tests.unit.kubernetes.fake_api import Api


@pytest.fixture
def api(tmp_path: Path) -> Iterator[Api]:
    with Api(tmp_path, "app", replicas=3) as running:
        yield running


def of(api: Api, pod: str = "app-4") -> StatefulSet:
    return StatefulSet(pod, account=api.account, environment=api.environment)


def test_a_pod_beyond_the_replicas_is_scaled_away_and_the_others_only_restart(api: Api) -> None:
    assert [of(api).replicas().keeps(ordinal) for ordinal in range(5)] == [True, True, True, False, False]


def test_ordinals_may_begin_later(api: Api) -> None:
    api.spec = {"ordinals": {"start": 2}}
    assert [of(api).replicas().keeps(ordinal) for ordinal in range(6)] == [False, False, True, True, True, False]


def test_a_cluster_that_is_stopped_as_a_whole_keeps_its_members(api: Api) -> None:
    for stop in (lambda: setattr(api, "replicas", 0), lambda: setattr(api, "there", False)):
        stop()
        assert of(api).replicas().keeps(4)
    api.there, api.replicas, api.metadata = True, 3, {"deletionTimestamp": "2026-01-01T00:00:00Z"}
    assert of(api).replicas().keeps(4)


def test_the_record_says_whether_the_cluster_has_begun(api: Api) -> None:
    assert not of(api).has_begun()
    of(api).note_begun("00000000000000ff")
    assert api.record == {"begun": "00000000000000ff"}
    assert of(api).has_begun()
    api.there = False
    with pytest.raises(Unavailable, match="ConfigMap app not found in namespace shop"):
        of(api).has_begun()


def test_a_refusal_says_what_was_refused(api: Api) -> None:
    stateful_set = of(api)
    (api.account / "token").write_text("another")  # the token is read for each request, because Kubernetes rotates it
    with pytest.raises(Unavailable, match=r"rejected GET /apis/.*/app: 403 this service account may not do that"):
        stateful_set.replicas()


def test_the_authority_of_the_cluster_need_not_have_every_extension(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """From version 3.13, Python by default rejects CA certificates that lack certain extensions."""
    made = []

    def strict_context(cafile: str) -> ssl.SSLContext:
        made.append(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
        made[0].load_verify_locations(cafile)
        made[0].verify_flags |= ssl.VERIFY_X509_STRICT
        return made[0]

    monkeypatch.setattr(ssl, "create_default_context", strict_context)
    assert of(api).replicas().keeps(0)
    assert not made[0].verify_flags & ssl.VERIFY_X509_STRICT


def test_an_api_that_is_away_is_no_answer(api: Api) -> None:
    stateful_set = StatefulSet(
        "app-0", account=api.account, environment={**api.environment, "KUBERNETES_SERVICE_PORT": "1"}
    )
    with pytest.raises(Unavailable, match="request to the Kubernetes API failed"):
        stateful_set.replicas()


@pytest.mark.parametrize("name", ["app", "app-", "-1", "app-x"])
def test_other_names_are_no_pods_of_a_stateful_set(api: Api, name: str) -> None:
    with pytest.raises(InvalidArgument, match="expected NAME-0"):
        of(api, name)


def test_elsewhere_than_in_kubernetes_it_says_what_to_use(tmp_path: Path) -> None:
    with pytest.raises(InvalidArgument, match="use `rocinante node`"):
        StatefulSet("app-0", account=tmp_path, environment={})


def test_only_pods_of_the_same_stateful_set_have_an_ordinal() -> None:
    assert [ordinal_of(name, "a-1") for name in ("a-1-0", "a-1-12", "a-1", "b-1", "node1")] == [0, 12, None, None, None]
    assert Replicas(0, 1).keeps(0)
