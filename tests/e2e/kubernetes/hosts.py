"""A complete Kubernetes cluster in network namespaces: a control plane on Rocinante, DNS, and hosts with real kubelets.

It runs in the hub namespace, whose bridge connects the hosts and their pods. Requires cgroup v1."""

import ipaddress
import json
import os
import subprocess
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import psutil
import yaml

from rocinante.tools.bench.clusters import check_alive, kill_processes
from rocinante.tools.bench.worker_pool import ChildProcessContext, wait_until
from rocinante.tools.dev.process import ChildProcess
from tests.benchmarks.systems import RocinanteCluster
from tests.e2e.containers.network import GATEWAY, SUBNET_PREFIX, delete_namespace, run_command
from tests.support.leaks import netns_name

HOSTS: Final = ("host1", "host2", "host3")
VOLUMES_PER_HOST: Final = 4
"""Number of persistent volumes per host."""
START_TIMEOUT_S: Final = 240.0
CGROUPS: Final = Path("/sys/fs/cgroup")
_POD_SUBNET_PREFIX: Final = "10.83"
_SERVICE_SUBNET_PREFIX: Final = "10.96"
_DNS_ADDRESS: Final = f"{_SERVICE_SUBNET_PREFIX}.0.10"


class KubernetesCluster(ChildProcessContext):
    def __init__(self, programs: Path, directory: Path, hub: str) -> None:
        self.programs, self.directory = programs.resolve(), directory
        self._hub = hub
        self._store = RocinanteCluster(directory / "store")
        self._children: dict[str, ChildProcess] = {}
        self._networks = {name: netns_name() for name in HOSTS}
        self._cgroup = f"rocinante-{os.getpid()}"

    def start_processes(self) -> None:
        self._store.start_processes()
        self._create_credentials()
        self._start_control_plane()
        for number, name in enumerate(HOSTS, 1):
            self._connect_host(number, name)
            self._configure_host(number, name)
            self.start_host(name)
        self.apply(
            *_base_objects(), *(self._build_volume(name, index) for name in HOSTS for index in range(VOLUMES_PER_HOST))
        )
        self._wait_ready()

    def close(self) -> None:
        """Stops the cluster and removes its namespaces and cgroups. Hosts stop first, because pods are their child
        processes."""
        for child in reversed(self._children.values()):
            kill_processes(child)
        self._store.close()
        for network in self._networks.values():
            delete_namespace(network)
        for group in CGROUPS.glob(f"*/{self._cgroup}"):
            wait_until(lambda group=group: _remove_cgroups(group), f"{group} is empty", timeout_s=30)  # type: ignore[misc]

    # --- Operations for tests

    def kubectl(self, *args: str, stdin: str | None = None) -> str:
        command = [str(self.programs / "kubectl"), f"--kubeconfig={self.directory}/super-admin.conf", *args]
        process = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
        if process.returncode:
            raise RuntimeError(f"kubectl {' '.join(args)}: {process.stderr or process.stdout}")
        return process.stdout

    def apply(self, *objects: dict[str, Any]) -> None:
        self.kubectl("apply", "-f", "-", stdin=yaml.safe_dump_all(objects))

    def start_host(self, name: str) -> None:
        network = f"/run/netns/{self._networks[name]}"
        group = f"{self._cgroup}/{name}"
        script, host_dir = str(Path(__file__).with_name("host.sh")), str(self.directory / name)
        self._start_process(name, "/bin/bash", script, name, host_dir, network, group, str(self.programs))

    def kill_host(self, name: str) -> None:
        """Disconnects a host and kills its processes, then waits until Kubernetes marks it not ready."""
        run_command("ip", "link", "set", name, "down")
        kill_processes(self._children[name])
        wait_until(lambda: name not in self._ready_hosts(), f"{name} is not ready", timeout_s=START_TIMEOUT_S)

    def kill_container(self, name: str, pod: str, argument: str) -> None:
        """Sends SIGKILL to the process of a pod that has `argument` in its command line."""
        for process in psutil.Process(self._children[name].pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                if argument in process.cmdline() and process.environ().get("HOSTNAME") == pod:
                    process.kill()
                    return
        raise LookupError(f"{pod} on {name} has no process with the argument {argument}")

    def restart_host(self, name: str) -> None:
        run_command("ip", "link", "set", name, "up")
        self.start_host(name)
        self._wait_ready()

    def set_next_pod_address(self, name: str, address: str) -> None:
        """Gives the next pod of a host a free address. The CNI plugin would reuse one only after all others."""
        last_reserved = self.directory / name / "lib" / "cni" / "networks" / "pods" / "last_reserved_ip.0"
        last_reserved.write_text(str(ipaddress.ip_address(address) - 1))

    def load_images(self, *images: str) -> None:
        """Copies podman images to every host."""
        archive = self.directory / "images.tar"
        run_command("podman", "save", "--quiet", "--multi-image-archive", "--output", archive, *images)
        with ThreadPoolExecutor(len(HOSTS)) as pool:
            list(pool.map(lambda name: self._import_images(name, archive), HOSTS))
        archive.unlink()

    def _import_images(self, name: str, archive: Path) -> None:
        (init_process,) = psutil.Process(self._children[name].pid).children()
        nsenter = ["nsenter", "--target", str(init_process.pid), "--mount", "--pid", "--net", "--ipc", "--cgroup"]
        run_command(*nsenter, "ctr", "--namespace", "k8s.io", "images", "import", archive)

    # --- Control plane

    def _start_process(self, name: str, program: str, *arguments: str) -> None:
        child = self._children[name] = ChildProcess(name, arguments, self.directory / f"{name}.log", program)
        child.start()

    def _start_component(self, name: str, *arguments: str) -> None:
        self._start_process(name, str(self.programs / name), *arguments)

    def _kubeadm(self, *args: str, host: str = "hub") -> None:
        """Runs one phase of `kubeadm init`."""
        cluster = {
            "apiVersion": "kubeadm.k8s.io/v1beta4",
            "kind": "ClusterConfiguration",
            "kubernetesVersion": self.kubectl("version", "--client").split()[2],
            "certificatesDir": str(self.directory / "pki"),
            "controlPlaneEndpoint": f"{GATEWAY}:6443",
            "networking": {
                "serviceSubnet": f"{_SERVICE_SUBNET_PREFIX}.0.0/16",
                "podSubnet": f"{_POD_SUBNET_PREFIX}.0.0/16",
            },
        }
        node = {
            "apiVersion": "kubeadm.k8s.io/v1beta4",
            "kind": "InitConfiguration",
            "localAPIEndpoint": {"advertiseAddress": GATEWAY, "bindPort": 6443},
            "nodeRegistration": {"name": host, "criSocket": "unix:///run/containerd/containerd.sock"},
        }
        config = self.directory / f"kubeadm-{host}.yaml"
        config.write_text(yaml.safe_dump_all([cluster, node]))
        run_command(self.programs / "kubeadm", "init", "phase", *args, "--config", config)

    def _create_credentials(self) -> None:
        self._kubeadm("certs", "all")
        for component in ("super-admin", "controller-manager", "scheduler"):
            self._kubeadm("kubeconfig", component, "--kubeconfig-dir", str(self.directory))
        for name in HOSTS:
            self._kubeadm("kubeconfig", "kubelet", "--kubeconfig-dir", str(self.directory / name), host=name)

    def _start_control_plane(self) -> None:
        keys, configs = self.directory / "pki", self.directory
        self._start_component(
            "kube-apiserver",
            f"--etcd-servers={','.join(f'http://{endpoint}' for endpoint in self._store.endpoints())}",
            *(f"--advertise-address={GATEWAY}", f"--service-cluster-ip-range={_SERVICE_SUBNET_PREFIX}.0.0/16"),
            *("--allow-privileged=true", "--authorization-mode=Node,RBAC", f"--client-ca-file={keys}/ca.crt"),
            *(f"--tls-cert-file={keys}/apiserver.crt", f"--tls-private-key-file={keys}/apiserver.key"),
            f"--kubelet-client-certificate={keys}/apiserver-kubelet-client.crt",
            f"--kubelet-client-key={keys}/apiserver-kubelet-client.key",
            "--kubelet-preferred-address-types=InternalIP",
            "--service-account-issuer=https://kubernetes.default.svc.cluster.local",
            *(f"--service-account-key-file={keys}/sa.pub", f"--service-account-signing-key-file={keys}/sa.key"),
        )
        wait_until(self._is_ready, "the API server is ready", timeout_s=START_TIMEOUT_S)
        self._start_component(
            "kube-controller-manager",
            *(f"--kubeconfig={configs}/controller-manager.conf", "--use-service-account-credentials"),
            *(f"--service-account-private-key-file={keys}/sa.key", f"--root-ca-file={keys}/ca.crt"),
            "--node-monitor-grace-period=20s",
        )
        self._start_component("kube-scheduler", f"--kubeconfig={configs}/scheduler.conf")
        corefile = self.directory / "Corefile"
        config = f"kubeconfig {configs}/super-admin.conf"
        corefile.write_text(f".:53 {{\n errors\n kubernetes cluster.local {{\n  {config}\n }}\n}}\n")
        self._start_component("coredns", "-conf", str(corefile))

    def _is_ready(self) -> bool:
        check_alive(self._children["kube-apiserver"])
        try:
            return self.kubectl("get", "--raw", "/readyz") == "ok"
        except RuntimeError:
            return False

    def _describe_hosts(self) -> str:
        return f"the hosts are ready:\n{self.kubectl('get', 'nodes', '--output=wide')}"

    def _wait_ready(self) -> None:
        def are_ready() -> bool:
            for name in HOSTS:
                check_alive(self._children[name])
            return self._ready_hosts() == set(HOSTS)

        wait_until(are_ready, self._describe_hosts, timeout_s=START_TIMEOUT_S)

    def _ready_hosts(self) -> set[str]:
        nodes = json.loads(self.kubectl("get", "nodes", "--output=json"))["items"]
        return {
            node["metadata"]["name"]
            for node in nodes
            for condition in node["status"]["conditions"]
            if condition["type"] == "Ready" and condition["status"] == "True"
        }

    # --- Hosts

    def _connect_host(self, number: int, name: str) -> None:
        """Connects a host to the hub. The host's address ends in .1.NUMBER, and its pods use a separate subnet routed
        through it."""
        network, address = self._networks[name], f"{SUBNET_PREFIX}.1.{number}"
        run_command("ip", "netns", "add", network)
        run_command("ip", "link", "add", name, "type", "veth", "peer", "name", "eth0", "netns", network)
        run_command("ip", "link", "set", name, "master", "pods", "up")
        run_command("ip", "route", "add", f"{_POD_SUBNET_PREFIX}.{number}.0/24", "via", address)
        for args in (
            ["link", "set", "lo", "up"],
            ["address", "add", f"{address}/16", "dev", "eth0"],
            ["link", "set", "eth0", "up"],
            ["route", "add", "default", "via", GATEWAY],
            *(
                ["route", "add", f"{_POD_SUBNET_PREFIX}.{other}.0/24", "via", f"{SUBNET_PREFIX}.1.{other}"]
                for other in range(1, len(HOSTS) + 1)
                if other != number
            ),
        ):
            run_command("ip", "-netns", network, *args)
        run_command("nsenter", f"--net=/run/netns/{network}", "sysctl", "-qw", "net.ipv4.ip_forward=1")

    def _configure_host(self, number: int, name: str) -> None:
        host_dir = self.directory / name
        for subdirectory in (
            "lib",
            "log",
            "cni",
            "plugins",
            *(f"volumes/{index}" for index in range(VOLUMES_PER_HOST)),
        ):
            (host_dir / subdirectory).mkdir(parents=True, exist_ok=True)
        bridge = {
            "type": "bridge",
            "bridge": "cni0",
            "isGateway": True,
            "hairpinMode": True,
            "ipam": {
                "type": "host-local",
                "ranges": [[{"subnet": f"{_POD_SUBNET_PREFIX}.{number}.0/24"}]],
                "routes": [{"dst": "0.0.0.0/0"}],
            },
        }
        chain = {"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}
        (host_dir / "cni" / "10-pods.conflist").write_text(json.dumps(chain))
        # The current user may not be allowed to lower a process's OOM score adjustment.
        (host_dir / "containerd.toml").write_text(f"""version = 2
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "localhost/pause:1"
  restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
  bin_dir = "/usr/lib/cni"
  conf_dir = "{host_dir}/cni"
""")
        resolver = self.directory / "resolv.conf"
        resolver.write_text(f"nameserver {GATEWAY}\nsearch cluster.local\noptions ndots:5\n")
        kubelet = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {
                "anonymous": {"enabled": False},
                "webhook": {"enabled": True},
                "x509": {"clientCAFile": f"{self.directory}/pki/ca.crt"},
            },
            "authorization": {"mode": "Webhook"},
            "cgroupDriver": "cgroupfs",
            "clusterDNS": [_DNS_ADDRESS],
            "clusterDomain": "cluster.local",
            "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
            "failSwapOn": False,
            "failCgroupV1": False,
            "resolvConf": str(resolver),
            "volumePluginDir": str(host_dir / "plugins"),
            "imageGCHighThresholdPercent": 100,
            "evictionHard": {"memory.available": "100Mi", "nodefs.available": "1%"},
        }
        (host_dir / "kubelet.yaml").write_text(yaml.safe_dump(kubelet))
        proxy = {
            "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
            "kind": "KubeProxyConfiguration",
            "clientConnection": {"kubeconfig": f"{self.directory}/super-admin.conf"},
            "mode": "iptables",
            "clusterCIDR": f"{_POD_SUBNET_PREFIX}.0.0/16",
            "hostnameOverride": name,
            "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        }
        (host_dir / "proxy.yaml").write_text(yaml.safe_dump(proxy))

    def _build_volume(self, name: str, number: int) -> dict[str, Any]:
        node_selector = {"key": "kubernetes.io/hostname", "operator": "In", "values": [name]}
        return {
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": f"{name}-{number}"},
            "spec": {
                "storageClassName": "local",
                "capacity": {"storage": "10Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": f"{self.directory}/{name}/volumes/{number}"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [node_selector]}]}},
            },
        }


def _base_objects() -> Sequence[dict[str, Any]]:
    """Returns the objects that let the API server call kubelets, expose CoreDNS as a Service, and define the storage
    class."""
    name, ports = "kube-dns", [{"name": "dns", "port": 53, "protocol": "UDP"}]
    labels = {"kubernetes.io/service-name": name}
    group = {"kind": "Group", "name": "kubeadm:cluster-admins", "apiGroup": "rbac.authorization.k8s.io"}
    return (
        {
            "apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRoleBinding",
            "metadata": {"name": group["name"]},
            "roleRef": {"kind": "ClusterRole", "name": "cluster-admin", "apiGroup": group["apiGroup"]},
            "subjects": [group],
        },
        {
            "apiVersion": "v1",
            "kind": "Service",
            "metadata": {"name": name, "namespace": "kube-system"},
            "spec": {"clusterIP": _DNS_ADDRESS, "ports": ports},
        },
        {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": name, "namespace": "kube-system", "labels": labels},
            "addressType": "IPv4",
            "ports": ports,
            "endpoints": [{"addresses": [GATEWAY], "conditions": {"ready": True}}],
        },
        {
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
            "provisioner": "kubernetes.io/no-provisioner",
            "volumeBindingMode": "WaitForFirstConsumer",
        },
    )


def _remove_cgroups(root: Path) -> bool:
    """Removes a cgroup tree and returns whether that succeeded. A cgroup cannot be removed while a process in it is
    exiting."""
    try:
        for directory, _, _ in os.walk(root, topdown=False):
            Path(directory).rmdir()
    except OSError:
        return False
    return True
