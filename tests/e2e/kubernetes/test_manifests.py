"""Checks the manifests against the Kubernetes schemas and against Rocinante's requirements."""

import re
import subprocess
import sys
import textwrap
from functools import cache
from pathlib import Path
from typing import Any, Final

import kubernetes_validate
import pytest
import yaml

from rocinante.agents.services.config import load_services
from rocinante.backends.settings import Removal
from rocinante.config import load_config
from rocinante.kubernetes import constants
from rocinante.net.tokens import split_token
from rocinante.server.auth.access_file import read_caller_entries
from rocinante.server.auth.policy import hash_token
from tests.e2e.kubernetes import kustomize
from tests.e2e.kubernetes.kustomize import MANIFESTS_DIR
from tests.support.doc_examples import read_commands, read_example

KUBERNETES_VERSIONS: Final = ("1.29", "1.35")
"""Kubernetes versions to validate against: the oldest that supports all features used, and a recent one."""
KINDS_WITHOUT_SCHEMA: Final = {"PodMonitor"}
"""Kinds defined by the Prometheus operator, which have no Kubernetes schema."""
OVERLAYS: Final = (".", "haproxy", "nginx", "restore")
FAKE_KUBECTL: Final = """
kubectl() {
    case "$*" in
    *" exec "*) while [ "$1" != -- ]; do shift; done; shift; PATH=$PWD/pod:$PATH "$@" ;;
    *" get secret "*) base64 < "secrets/$5" ;;
    *" create secret "*) cat > created; mv created "secrets/$6" ;;
    *) cat ;;
    esac
}
"""
"""Runs the commands of a pod locally, and keeps each Kubernetes secret in a file."""


def load_manifests() -> list[tuple[str, dict[str, Any]]]:
    """Returns (file, object) for every manifest except kustomize's own configuration files."""
    return [
        (str(path.relative_to(MANIFESTS_DIR)), document)
        for path in sorted(MANIFESTS_DIR.rglob("*.yaml"))
        for document in yaml.safe_load_all(path.read_text())
        if isinstance(document, dict) and document.get("kind", "Kustomization") not in ("Kustomization", "Component")
    ]


@cache
def build_or_skip(overlay: str) -> tuple[dict[str, Any], ...]:
    """Returns the objects that `kubectl apply -k` sends. Skips the test if kubectl is missing or too old."""
    if reason := kustomize.unavailable_reason():
        pytest.skip(reason)
    return kustomize.build_overlay(overlay)


def validate_schema(document: dict[str, Any], *versions: str) -> None:
    if document["kind"] not in KINDS_WITHOUT_SCHEMA:
        for version in versions:
            kubernetes_validate.validate(document, version, strict=True)


@pytest.mark.slow
def test_manifests_match_kubernetes_schemas() -> None:
    manifests = load_manifests()
    assert {"StatefulSet", "PodDisruptionBudget", "Role", "Deployment"} <= {
        document["kind"] for _, document in manifests
    }
    for _, document in manifests:
        validate_schema(document, *KUBERNETES_VERSIONS)


@pytest.mark.slow
@pytest.mark.parametrize("overlay", OVERLAYS)
def test_overlay_is_valid_and_references_resolve(overlay: str) -> None:
    objects = build_or_skip(overlay)
    names = {(item["kind"], item["metadata"]["name"]) for item in objects}
    for item in objects:
        validate_schema(item, KUBERNETES_VERSIONS[0])
        for volume in _pod_spec(item).get("volumes", ()):
            for source in [volume, *volume.get("projected", {}).get("sources", ())]:
                if "configMap" in source:
                    assert ("ConfigMap", source["configMap"]["name"]) in names, (
                        "reference lacks the generated ConfigMap name"
                    )


def test_documented_kustomization_overrides_files_and_image(tmp_path: Path) -> None:
    if reason := kustomize.unavailable_reason():
        pytest.skip(reason)
    root = MANIFESTS_DIR.parents[1]
    _, overrides = re.findall(r"(?ms)^ +configMapGenerator.*?\n\n", (root / "docs/kubernetes.md").read_text())
    (tmp_path / "rocinante").symlink_to(root)
    (tmp_path / "kustomization.yaml").write_text(
        read_example("cluster/kustomization.yaml") + textwrap.dedent(overrides)
    )
    for name in ("haproxy.cfg", "access.yaml", "rocinante.yaml"):
        (tmp_path / name).write_text("# mine\n")
    objects = kustomize.build_overlay(str(tmp_path))
    pods = [_pod_spec(item) for item in objects if _pod_spec(item)]
    images = {item["image"] for pod in pods for item in (*pod["containers"], *pod.get("initContainers", ()))}
    assert images == {"registry.example.net/rocinante:1", "haproxy:3.0"}
    changed = [item["data"] for item in objects if item["kind"] == "ConfigMap" and "data" in item]
    assert changed == [{"haproxy.cfg": "# mine\n"}, {"access.yaml": "# mine\n", "rocinante.yaml": "# mine\n"}]


def _pod_spec(document: dict[str, Any]) -> dict[str, Any]:
    spec: dict[str, Any] = document.get("spec", {}).get("template", {}).get("spec", {})
    return spec


def test_cluster_config_matches_pod_names_and_ports() -> None:
    config, warnings = load_config(MANIFESTS_DIR / "base" / "rocinante.yaml")
    assert not warnings
    manifests = {(item["kind"], item["metadata"]["name"]): item for _, item in load_manifests()}
    pods = manifests["StatefulSet", "rocinante"]
    namespace = manifests["Namespace", "rocinante"]["metadata"]["name"]
    assert [node.name for node in config.controllers] == [f"rocinante-{n}" for n in range(pods["spec"]["replicas"])]
    for node in config.controllers:
        assert node.address == f"{node.name}.{pods['spec']['serviceName']}.{namespace}.svc"
    (container,) = _pod_spec(pods)["containers"]
    assert {port["containerPort"] for port in container["ports"]} == {
        config.controllers[0].port,
        config.controllers[0].rest,
    }


def test_grace_period_covers_leave_and_shutdown() -> None:
    pods = next(item for _, item in load_manifests() if item["kind"] == "StatefulSet")
    assert (
        _pod_spec(pods)["terminationGracePeriodSeconds"]
        > constants.LEAVE_TIMEOUT_S + constants.DRAIN_TIMEOUT_S + constants.STOP_TIMEOUT_S
    )


def find_manifest(kind: str, name: str) -> dict[str, Any]:
    """Returns the manifest with the given kind and name, as written in its file."""
    (manifest,) = (item for _, item in load_manifests() if (item["kind"], item["metadata"]["name"]) == (kind, name))
    return manifest


def test_topology_spread_ignores_tainted_hosts() -> None:
    """By default, Kubernetes counts a tainted control plane node or a failed host as an empty topology domain, which
    prevents every other host from running a second pod."""
    (strict,) = (
        item
        for item in _pod_spec(find_manifest("StatefulSet", "rocinante"))["topologySpreadConstraints"]
        if item["whenUnsatisfiable"] == "DoNotSchedule"
    )
    assert (strict["topologyKey"], strict["nodeTaintsPolicy"]) == ("kubernetes.io/hostname", "Honor")


@pytest.mark.parametrize(
    ("kind", "name"), [("StatefulSet", "rocinante"), *(("Deployment", name) for name in ("haproxy", "nginx", "web"))]
)
def test_disruption_budget_allows_one_unavailable_pod(kind: str, name: str) -> None:
    budget = find_manifest("PodDisruptionBudget", name)["spec"]
    assert budget["maxUnavailable"] == 1
    assert budget["selector"] == find_manifest(kind, name)["spec"]["selector"]


def test_pod_monitor_uses_documented_job_name() -> None:
    monitor = find_manifest("PodMonitor", "rocinante")["spec"]
    labels = find_manifest("StatefulSet", "rocinante")["spec"]["template"]["metadata"]["labels"]
    assert labels[monitor["jobLabel"]] == "rocinante"


def test_manual_creates_every_secret_that_the_manifests_use() -> None:
    texts = "".join(path.read_text() for path in MANIFESTS_DIR.rglob("*.yaml"))
    used = re.findall(r"(?:secret|secretKeyRef|credentials): \{name: ([\w-]+), (?:items: \[\{)?key: ([\w.]+)", texts)
    manual = (MANIFESTS_DIR.parents[1] / "docs" / "kubernetes.md").read_text()
    created = re.findall(r"create secret generic ([\w-]+) --from-file ([\w.]+)=", manual)
    created += [(f"rocinante-{name}", "token") for name in re.findall(r"(?m)^add_caller (\S+) ", manual)]
    assert set(used) == set(created)
    assert "optional" not in texts


@pytest.mark.slow
def test_manual_gives_each_caller_the_least_permission_and_the_current_cas(tmp_path: Path) -> None:
    for name in ("pod", "secrets"):
        (tmp_path / name).mkdir()
    config = (MANIFESTS_DIR / "base/rocinante.yaml").read_text()
    (tmp_path / "pod/rocinante.yaml").write_text(config.replace("/etc/rocinante", f"{tmp_path}/pod"))
    program = Path(sys.executable).with_name("rocinante")
    (tmp_path / "pod/rocinante").write_text(f'#!/bin/sh\nexec {program} --config pod/rocinante.yaml "$@"\n')
    (tmp_path / "pod/rocinante").chmod(0o755)

    def follow_with_another_ca(*titles: str) -> str:
        script = f"umask 077; {program} secret create - >> pod/rocinante.secret 2> log\n"
        script += "".join(read_commands(title, "kubernetes.md") for title in titles).replace("/tmp/", "pod/")
        command = ["bash", "-eo", "pipefail", "-c", FAKE_KUBECTL + script]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stderr

    assert follow_with_another_ca("give the agents a token", "create the callers") == ""
    follow_with_another_ca("update the CAs in the agents' tokens")
    callers = {}
    for caller in read_caller_entries(tmp_path / "access.yaml"):
        token, authorities = split_token((tmp_path / f"secrets/rocinante-{caller.name}").read_text())
        assert list(caller.hashes) == [hash_token(token)]
        callers[caller.name] = (*map(str, caller.permissions), len(authorities))
    assert callers == {
        "haproxy": ("sticks: write", 2),
        "nginx": ("sessions: write web", 2),
        "pre-stop": ("backends: read web", 1),
        "metrics": ("metrics", 1),
    }


def test_pre_stop_hook_asks_about_the_backend_that_the_agents_list() -> None:
    """The cluster calls an unknown backend safe to stop, so a mismatch would end each pod at once."""
    ((name, config),) = load_services(MANIFESTS_DIR / "nginx" / "services.yaml").items()
    service, deployment = find_manifest("Service", "web")["spec"], find_manifest("Deployment", "web")
    (container,) = _pod_spec(deployment)["containers"]
    port = container["ports"][0]["containerPort"]
    assert container["lifecycle"]["preStop"]["exec"]["command"][2:4] == [name, str(port)]
    assert [tuple(backend.address) for backend in config.backends] == [("web.rocinante.svc", port)]
    assert service["clusterIP"] == "None"
    assert not service.get("publishNotReadyAddresses")
    assert service["selector"] == deployment["spec"]["selector"]["matchLabels"]
    assert config.removal is Removal.DRAIN
    assert _pod_spec(deployment)["terminationGracePeriodSeconds"] > 2 * config.ttl_s


def test_pre_stop_hook_has_no_access_to_the_nodes_secrets() -> None:
    pod = _pod_spec(find_manifest("Deployment", "web"))
    sources = [source for volume in pod["volumes"] for source in volume.get("projected", {}).get("sources", ())]
    secrets = [source["secret"] for source in sources if "secret" in source]
    mounted = {(secret["name"], item["key"]) for secret in secrets for item in secret["items"]}
    assert mounted == {("rocinante-tls", "ca.crt"), ("rocinante-pre-stop", "token")}
    assert pod["automountServiceAccountToken"] is False


def test_affinity_agent_outlasts_the_connections_of_its_nginx() -> None:
    pod = _pod_spec(find_manifest("Deployment", "nginx"))
    (agent,) = (container for container in pod["initContainers"] if container["name"] == "agent")
    assert agent["restartPolicy"] == "Always"
    _, delay_s = pod["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    (minutes,) = re.findall(r"^worker_shutdown_timeout (\d+)m;", (MANIFESTS_DIR / "nginx/nginx.conf").read_text(), re.M)
    assert pod["terminationGracePeriodSeconds"] > int(delay_s) + 60 * int(minutes)
