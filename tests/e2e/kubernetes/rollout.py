"""Tests that rolling updates of the example in packaging/kubernetes/nginx log nobody out.

`__main__` runs this module inside the hub namespace, like `manifests`."""

import base64
import json
import ssl
import sys
import tempfile
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, NamedTuple

import httpx
import yaml

from rocinante.tools.bench.worker_pool import wait_until
from tests.e2e.containers.network import SUBNET_PREFIX, run_command
from tests.e2e.containers.scenario import timed_step
from tests.e2e.kubernetes import login_app
from tests.e2e.kubernetes.hosts import HOSTS, KubernetesCluster
from tests.e2e.kubernetes.kustomize import MANIFESTS_DIR
from tests.e2e.kubernetes.manifests import IMAGE, PAUSE_IMAGE, build_images, create_clone, follow_manual
from tests.e2e.kubernetes.users import Activity, User
from tests.support.doc_examples import read_example

NGINX_IMAGE: Final = "localhost/nginx"
TTL_S: Final = 10
HOLD_S: Final = 3 * TTL_S
"""Time after which the session of a user without requests would have expired."""
WAIT_S: Final = 400.0
"""Much shorter than the grace periods, so a pod that ends within this time was not killed."""
STREAMS: Final = (Activity.WEBSOCKET, Activity.EVENT_STREAM)


class Pod(NamedTuple):
    host: str
    address: str
    is_terminating: bool


def build_nginx_image() -> None:
    """Builds a substitute for the official nginx image from Debian's packages, so that no registry is needed."""
    with tempfile.TemporaryDirectory() as context:
        (Path(context) / "Containerfile").write_text(
            "FROM rocinante:latest\nUSER 0\n"
            "RUN apt-get update && apt-get install --yes --no-install-recommends nginx curl && "
            "rm -rf /var/lib/apt/lists/* /var/cache/apt\n"
            "STOPSIGNAL SIGQUIT\n"
        )
        run_command("podman", "build", "--quiet", "--network=host", "--tag", f"{NGINX_IMAGE}:1", context)


class RolloutScenario:
    def __init__(self, kubernetes: KubernetesCluster) -> None:
        self._kubernetes = kubernetes
        self._overlay_dir = create_clone(kubernetes)
        self._address = ""
        self._users: list[User] = []

    # --- Kubernetes

    def kubectl(self, *args: str) -> str:
        return self._kubernetes.kubectl("--namespace", "rocinante", *args)

    def list_pods(self, name: str) -> dict[str, Pod]:
        items = json.loads(self.kubectl("get", "pods", f"--selector=app.kubernetes.io/name={name}", "-o", "json"))
        return {
            item["metadata"]["name"]: Pod(
                item["spec"].get("nodeName", ""),
                item["status"].get("podIP", ""),
                "deletionTimestamp" in item["metadata"],
            )
            for item in items["items"]
        }

    def list_current_pods(self, name: str) -> dict[str, Pod]:
        return {key: pod for key, pod in self.list_pods(name).items() if not pod.is_terminating}

    def list_events(self, selector: str) -> str:
        return self.kubectl("get", "events", f"--field-selector={selector}")

    def wait_rolled_out(self, *workloads: str) -> None:
        for workload in workloads:
            self.kubectl("rollout", "status", workload, f"--timeout={WAIT_S:.0f}s")

    def restart(self, name: str) -> dict[str, Pod]:
        """Replaces the pods of a deployment, and returns the old ones, which may still be terminating."""
        old = self.list_current_pods(name)
        self.kubectl("rollout", "restart", f"deployment/{name}")
        self.wait_rolled_out(f"deployment/{name}")
        assert not old.keys() & self.list_current_pods(name).keys()
        return old

    def wait_ended(self, name: str, pods: Collection[str]) -> None:
        self.wait(lambda: not self.list_pods(name).keys() & pods, f"{', '.join(pods)} have ended")

    def wait(self, condition: Callable[[], object], description: str) -> None:
        """Waits for a condition, and fails as soon as a user has a problem."""

        def is_met() -> object:
            for user in self._users:
                user.assert_connected()
            return condition()

        wait_until(is_met, description, pause_s=1.0, timeout_s=WAIT_S)

    def describe(self) -> str:
        """Returns what explains a failure. The pods' logs end with the cluster."""
        commands: list[tuple[str, ...]] = [("get", "pods", "--output=wide")]
        commands += [("get", "events", "--field-selector=type=Warning")]
        commands += [("exec", "rocinante-0", "--", "rocinante", "backend", "list")]
        commands += [("logs", "--prefix", "--tail=20", pod) for pod in self.list_pods("web")]
        commands += [("logs", "--prefix", "--tail=30", "--container=agent", pod) for pod in self.list_pods("nginx")]
        parts = []
        for command in commands:
            with suppress(RuntimeError):
                parts.append(self.kubectl(*command))
        return "\n".join(parts)

    # --- Deployment, as in docs/kubernetes.md

    def deploy_cluster(self) -> None:
        kustomization = yaml.safe_load(read_example("cluster/kustomization.yaml"))
        del kustomization["resources"][1:]
        (self._overlay_dir / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))
        follow_manual(self._kubernetes, "deploy the cluster", "give the agents a token", "create the callers")

    def apply(self, *, has_logins: bool) -> None:
        """Applies the example with a short `ttl`. With `has_logins`, login_app.py replaces its demo application."""
        services = yaml.safe_load((MANIFESTS_DIR / "nginx" / "services.yaml").read_text())
        services["services"]["web"]["ttl"] = f"{TTL_S}s"
        (self._overlay_dir / "services.yaml").write_text(yaml.safe_dump(services))
        kustomization: dict[str, Any] = {
            "apiVersion": "kustomize.config.k8s.io/v1beta1",
            "kind": "Kustomization",
            "resources": [f"rocinante/packaging/kubernetes/{name}" for name in ("base", "nginx")],
            "images": [
                {"name": "rocinante", "newName": IMAGE, "newTag": "1"},
                {"name": "nginx", "newName": NGINX_IMAGE, "newTag": "1"},
            ],
            "configMapGenerator": [
                {"name": "rocinante-config", "behavior": "merge", "files": ["access.yaml"]},
                {"name": "affinity", "behavior": "replace", "files": ["services.yaml"]},
            ],
        }
        if has_logins:
            command = ["/opt/rocinante/bin/python3", "-c", Path(login_app.__file__).read_text()]
            change = {"op": "replace", "path": "/spec/template/spec/containers/0/command", "value": command}
            kustomization["patches"] = [
                {"target": {"kind": "Deployment", "name": "web"}, "patch": json.dumps([change])}
            ]
        (self._overlay_dir / "kustomization.yaml").write_text(yaml.safe_dump(kustomization))
        self._kubernetes.kubectl("apply", "-k", str(self._overlay_dir))
        self.wait_rolled_out("statefulset/rocinante", "deployment/web", "deployment/nginx")
        port = self.kubectl("get", "service", "nginx", "--output=jsonpath={.spec.ports[0].nodePort}")
        self._address = f"{SUBNET_PREFIX}.1.1:{port}"

    # --- Users

    def wait_new_users_reach(self, pods: Collection[str]) -> None:
        """Waits until first visitors reach all these pods and no other."""
        self.wait(
            lambda: {User(self._address).request("GET", "/") for _ in range(10 * len(pods))} == set(pods),
            f"new users reach exactly {', '.join(pods)}",
        )

    def log_in(self, pod: str, activity: Activity) -> None:
        """Adds a user on a given pod."""
        candidates = (User(self._address).log_in() for _ in range(200))
        user = next((user for user in candidates if user.pod == pod), None)
        assert user is not None, f"{pod} gets no new users"
        user.start(activity)
        self._users.append(user)
        self.wait(lambda: user.messages, f"a user of {pod} is connected")

    def hold(self) -> None:
        """Waits until each stream has carried messages for `HOLD_S` more, and checks all logins."""
        streams = [user for user in self._users if user.activity in STREAMS]
        targets = [(user, user.messages + HOLD_S / login_app.TICK_S) for user in streams]
        self.wait(lambda: all(user.messages >= target for user, target in targets), "the streams have carried data")
        for user in self._users:
            user.assert_logged_in()

    def leave(self, users: Iterable[User]) -> None:
        for user in list(users):
            user.assert_logged_in()
            user.leave()
            self._users.remove(user)

    # --- Steps

    def check_demo(self) -> None:
        self.deploy_cluster()
        self.apply(has_logins=False)
        pods = self.list_pods("web")

        def is_served() -> bool:
            with suppress(OSError, AssertionError):  # the agents may have started before any pod was in DNS
                return User(self._address).request("GET", "/") in pods
            return False

        self.wait(lambda: all(is_served() for _ in range(20)), "both proxies serve the demo")
        self.wait_new_users_reach(pods)
        user = User(self._address)
        assert len({user.request("GET", "/") for _ in range(20)}) == 1

    def check_metrics(self) -> None:
        """Scrapes a pod with the settings of the PodMonitor."""
        monitor = yaml.safe_load((MANIFESTS_DIR / "monitoring" / "monitor.yaml").read_text())
        (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
        authority, token = (
            base64.b64decode(json.loads(self.kubectl("get", "secret", item["name"], "-o", "json"))["data"][item["key"]])
            for item in (endpoint["tlsConfig"]["ca"]["secret"], endpoint["authorization"]["credentials"])
        )
        with httpx.Client(verify=ssl.create_default_context(cadata=authority.decode()), trust_env=False) as client:
            response = client.get(
                f"{endpoint['scheme']}://{self.list_pods('rocinante')['rocinante-0'].address}:8001{endpoint['path']}",
                headers={"Authorization": f"Bearer {token.decode()}"},
                extensions={"sni_hostname": endpoint["tlsConfig"]["serverName"]},
            )
        assert response.status_code == 200, response.text

    def replace_demo(self) -> None:
        old = self.list_pods("web")
        self.apply(has_logins=True)
        self.wait_ended("web", old)
        self.wait_new_users_reach(self.list_pods("web"))

    def restart_application(self) -> dict[str, Pod]:
        """Gives each old pod one kind of user, so that no kind keeps a pod alive for another. Returns the old pods."""
        for pod, activity in zip(self.list_pods("web"), Activity, strict=True):
            for _ in range(4):
                self.log_in(pod, activity)
        old = self.restart("web")
        self.wait_new_users_reach(self.list_current_pods("web"))
        self.hold()
        for pod in old:
            assert "preStop: " in self.kubectl("logs", pod), "the hook does not say what it waits for"
            self.leave(user for user in self._users if user.pod == pod)
            self.wait_ended("web", [pod])
        return old

    def reuse_address(self, old: Iterable[Pod]) -> None:
        addresses = {pod.host: pod.address for pod in old}
        for host, address in addresses.items():
            self._kubernetes.set_next_pod_address(host, address)
        self.kubectl("cordon", "--selector", f"kubernetes.io/hostname notin ({','.join(addresses)})")
        self.kubectl("scale", "deployment/web", "--replicas=4")
        self.wait_rolled_out("deployment/web")
        self.kubectl("uncordon", *HOSTS)
        pods = self.list_pods("web")
        assert {pod.address for pod in pods.values()} & set(addresses.values()), pods
        self.wait_new_users_reach(pods)

    def restart_everything(self) -> None:
        """Replaces the proxies while the old application pods are waiting, so that the new agents never see those in
        DNS. The streams keep the old proxies running. The polling users outlast them."""
        pods = list(self.list_pods("web"))
        for pod, activity in zip(pods, (*STREAMS, Activity.POLLING), strict=False):
            for _ in range(4):
                self.log_in(pod, activity)
        self.restart("web")
        old_proxies = self.restart("nginx")
        self.hold()
        self.leave(user for user in self._users if user.activity in STREAMS)
        self.wait_ended("nginx", old_proxies)
        self.wait_ended("web", [pod for pod in pods if pod != self._users[0].pod])
        self.wait_new_users_reach(self.list_current_pods("web"))
        self.leave(self._users)
        self.wait_ended("web", pods)

    def stop_cluster(self) -> None:
        """Stops all nodes while the old pods are waiting."""
        for pod, activity in zip(self.list_pods("web"), Activity, strict=False):
            self.log_in(pod, activity)
        old = self.restart("web")
        self.kubectl("scale", "statefulset/rocinante", "--replicas=0")
        self.wait_ended("rocinante", self.list_pods("rocinante"))
        self.hold()
        self.kubectl("scale", "statefulset/rocinante", "--replicas=3")
        self.wait_rolled_out("statefulset/rocinante")
        self.hold()
        self.leave(self._users)
        self.wait_ended("web", old)

    def lose_proxy(self) -> None:
        """Kills the agent of a terminating proxy, which Kubernetes does not restart."""
        name, proxy = next(iter(self.list_current_pods("nginx").items()))
        self.kubectl("delete", "pod", name, "--wait=false")
        self.wait(lambda: "Stopping container nginx" in self.list_events(f"involvedObject.name={name}"), "it stops")
        self._kubernetes.kill_container(proxy.host, name, "affinity")
        self.wait_ended("nginx", [name])
        old = self.restart("web")
        self.wait(lambda: "silent" in self.kubectl("logs", "--tail=2", next(iter(old))), f"a hook waits for {name}")
        self.kubectl("exec", "rocinante-0", "--", "rocinante", "backend", "forget", name)
        self.wait_ended("web", old)

    def run_steps(self) -> None:
        with timed_step("deploy the example"):
            self.check_demo()
            self.check_metrics()
        with timed_step("replace the demo with an application that has logins"):
            self.replace_demo()
        with timed_step("restart the application while users are connected"):
            old = self.restart_application()
        with timed_step("a pod that reuses an address gets new users"):
            self.reuse_address(old.values())
        with timed_step("restart the application and the proxies together"):
            self.restart_everything()
        with timed_step("stop the cluster during a restart of the application"):
            self.stop_cluster()
        with timed_step("forget a proxy whose agent was killed"):
            self.lose_proxy()
        failures = self.list_events("reason=FailedPreStopHook")
        assert not failures, failures


def main() -> int:
    hub, directory, programs = sys.argv[1], Path(sys.argv[2]), Path(sys.argv[3])
    with timed_step("build images"):
        build_images()
    with KubernetesCluster(programs, directory, hub) as kubernetes:
        with timed_step(f"load the images on {len(HOSTS)} hosts"):
            kubernetes.load_images(f"{IMAGE}:1", f"{NGINX_IMAGE}:1", PAUSE_IMAGE)
        scenario = RolloutScenario(kubernetes)
        try:
            scenario.run_steps()
        except BaseException:
            print(scenario.describe(), flush=True)
            raise
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
