"""Checks the manifests against the Kubernetes schemas and against Rocinante's requirements."""

from __future__ import annotations

import re
import textwrap
from functools import cache
from pathlib import Path
from typing import Any, Final

import kubernetes_validate
import pytest
import yaml

from rocinante.config import load_config
from rocinante.kubernetes import bounds
from tests.e2e.kubernetes import kustomize
from tests.e2e.kubernetes.kustomize import DIRECTORY

VERSIONS: Final = ("1.29", "1.35")
"""Kubernetes versions to validate against: the oldest that supports all features used, and a recent one."""
WITHOUT_SCHEMA: Final = {"PodMonitor"}
"""Kinds defined by the Prometheus operator, which have no Kubernetes schema."""
OVERLAYS: Final = (".", "secured", "haproxy", "restore")


def documents() -> list[tuple[str, dict[str, Any]]]:
    """Returns (file, object) for every manifest except kustomize's own configuration files."""
    return [
        (str(path.relative_to(DIRECTORY)), document)
        for path in sorted(DIRECTORY.rglob("*.yaml"))
        for document in yaml.safe_load_all(path.read_text())
        if isinstance(document, dict) and document.get("kind", "Kustomization") not in ("Kustomization", "Component")
    ]


@cache
def built(overlay: str) -> tuple[dict[str, Any], ...]:
    """Returns the objects that `kubectl apply -k` sends. Skips the test if kubectl is missing or too old."""
    if why := kustomize.missing():
        pytest.skip(why)
    return kustomize.built(overlay)


def check(document: dict[str, Any], *versions: str) -> None:
    if document["kind"] not in WITHOUT_SCHEMA:
        for version in versions:
            kubernetes_validate.validate(document, version, strict=True)


def test_every_manifest_is_as_kubernetes_expects_it() -> None:
    found = documents()
    assert {"StatefulSet", "PodDisruptionBudget", "Role", "Deployment"} <= {document["kind"] for _, document in found}
    for _, document in found:
        check(document, *VERSIONS)


@pytest.mark.parametrize("overlay", OVERLAYS)
def test_what_kustomize_makes_of_them_is_valid_and_whole(overlay: str) -> None:
    objects = built(overlay)
    names = {(each["kind"], each["metadata"]["name"]) for each in objects}
    for each in objects:
        check(each, VERSIONS[0])
        for volume in _pod(each).get("volumes", ()):
            for source in [volume, *volume.get("projected", {}).get("sources", ())]:
                if "configMap" in source:
                    assert ("ConfigMap", source["configMap"]["name"]) in names, "reference lacks the generated ConfigMap name"


def test_the_kustomization_of_the_manual_has_its_own_files_and_image(tmp_path: Path) -> None:
    if why := kustomize.missing():
        pytest.skip(why)
    root = DIRECTORY.parents[1]
    blocks = re.findall(
        r"^ +(?:apiVersion: kustomize|configMapGenerator).*?(?=\n\n)",
        (root / "docs/kubernetes.md").read_text(),
        re.M | re.S,
    )
    (tmp_path / "rocinante").symlink_to(root)
    (tmp_path / "kustomization.yaml").write_text("\n".join(map(textwrap.dedent, blocks)))
    (tmp_path / "haproxy.cfg").write_text("# mine\n")
    (tmp_path / "rocinante.yaml").write_text("# mine\n")
    objects = kustomize.built(str(tmp_path))
    pods = [_pod(each) for each in objects if _pod(each)]
    images = {each["image"] for pod in pods for each in (*pod["containers"], *pod.get("initContainers", ()))}
    assert images == {"registry.example.net/rocinante:1", "haproxy:3.0"}
    changed = [each["data"] for each in objects if each["kind"] == "ConfigMap" and "data" in each]
    assert changed == [{"haproxy.cfg": "# mine\n"}, {"rocinante.yaml": "# mine\n"}]


def _pod(document: dict[str, Any]) -> dict[str, Any]:
    found: dict[str, Any] = document.get("spec", {}).get("template", {}).get("spec", {})
    return found


def stateful_set(overlay: str = "secured") -> dict[str, Any]:
    return next(each for each in built(overlay) if each["kind"] == "StatefulSet")


@pytest.mark.parametrize("name", ["base", "secured"])
def test_the_cluster_file_names_the_first_pods_by_the_names_that_kubernetes_gives_them(name: str) -> None:
    config, warnings = load_config(DIRECTORY / name / "rocinante.yaml")
    assert not warnings
    found = {(each["kind"], each["metadata"]["name"]): each for _, each in documents()}
    pods = found["StatefulSet", "rocinante"]
    namespace = found["Namespace", "rocinante"]["metadata"]["name"]
    assert [controller.name for controller in config.controllers] == [
        f"rocinante-{n}" for n in range(pods["spec"]["replicas"])
    ]
    for controller in config.controllers:
        assert controller.address == f"{controller.name}.{pods['spec']['serviceName']}.{namespace}.svc"
    (container,) = _pod(pods)["containers"]
    assert {port["containerPort"] for port in container["ports"]} == {
        config.controllers[0].port,
        config.controllers[0].rest,
    }


def test_the_secured_cluster_is_the_same_but_for_its_locks() -> None:
    texts = [(DIRECTORY / name / "rocinante.yaml").read_text() for name in ("base", "secured")]
    assert texts[1].startswith(texts[0])
    assert texts[1].removeprefix(texts[0]).split()[0] == "auth:"


def test_a_pod_has_the_time_to_leave_the_cluster_and_to_stop() -> None:
    pods = next(each for _, each in documents() if each["kind"] == "StatefulSet")
    assert _pod(pods)["terminationGracePeriodSeconds"] > bounds.LEAVE_S + bounds.LEFT_S + bounds.STOP_S


def test_the_files_that_the_secured_cluster_names_are_mounted() -> None:
    config, _ = load_config(DIRECTORY / "secured" / "rocinante.yaml")
    files = config.tls.files
    assert files is not None
    (volume,) = [volume for volume in _pod(stateful_set())["volumes"] if volume["name"] == "config"]
    mounted = {
        item["path"] for source in volume["projected"]["sources"] for item in source.get("secret", {}).get("items", ())
    }
    named = {path.name for path in (files.authority, files.certificate, files.key, config.auth.token_file) if path}
    assert mounted == named
    probes = [_pod(stateful_set())["containers"][0][f"{kind}Probe"] for kind in ("startup", "liveness", "readiness")]
    assert {probe["httpGet"]["scheme"] for probe in probes} == {"HTTPS"}


def find(kind: str, name: str) -> dict[str, Any]:
    """Returns the manifest with the given kind and name, as written in its file."""
    (found,) = (each for _, each in documents() if (each["kind"], each["metadata"]["name"]) == (kind, name))
    return found


def test_hosts_that_take_no_pods_leave_no_pod_pending() -> None:
    """By default, Kubernetes counts a tainted control plane node or a failed host as an empty topology domain, which
    prevents every other host from running a second pod."""
    (strict,) = (
        each
        for each in _pod(find("StatefulSet", "rocinante"))["topologySpreadConstraints"]
        if each["whenUnsatisfiable"] == "DoNotSchedule"
    )
    assert (strict["topologyKey"], strict["nodeTaintsPolicy"]) == ("kubernetes.io/hostname", "Honor")


@pytest.mark.parametrize(("kind", "name"), [("StatefulSet", "rocinante"), ("Deployment", "haproxy")])
def test_two_drains_at_a_time_take_one_pod(kind: str, name: str) -> None:
    budget = find("PodDisruptionBudget", name)["spec"]
    assert budget["maxUnavailable"] == 1
    assert budget["selector"] == find(kind, name)["spec"]["selector"]


def test_the_operator_names_the_job_as_the_manual_says() -> None:
    monitor = find("PodMonitor", "rocinante")["spec"]
    labels = find("StatefulSet", "rocinante")["spec"]["template"]["metadata"]["labels"]
    assert labels[monitor["jobLabel"]] == "rocinante"


def test_prometheus_presents_one_token_also_while_tokens_are_changed() -> None:
    """During a token rotation, the nodes' own secret has two lines, which is invalid in an HTTP header."""
    component = yaml.safe_load((DIRECTORY / "monitoring" / "secured" / "kustomization.yaml").read_text())
    ((change,),) = (yaml.safe_load(each["patch"]) for each in component["patches"])
    secret = change["value"]["authorization"]["credentials"]
    command = f"create secret generic {secret['name']} --from-literal {secret['key']}="
    assert command in (DIRECTORY.parents[1] / "docs" / "kubernetes.md").read_text()
