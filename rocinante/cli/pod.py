"""The `rocinante pod` command, which runs a node as a pod of a Kubernetes StatefulSet."""

import logging
import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from rocinante.cli.common import parse_nonempty_path, subcommand
from rocinante.cli.help import CliCommand, option
from rocinante.errors import ConfigError, DataDirectoryError, InvalidArgument, StorageError
lazy from rocinante.config import ClusterConfig, NodeConfig, StorageEngine, load_config
lazy from rocinante.identity import is_ip, normalize_address
lazy from rocinante.kubernetes import (
    NodeClient,
    PodMembership,
    PodSupervisor,
    StatefulSetClient,
    add_nodes_to_yaml,
    find_unlisted_pods,
)
lazy from rocinante.log_queue import queued_output
lazy from rocinante.net.tls_manager import TlsManager
lazy from rocinante.server.daemon.startup_probe import StartupProbeServer
lazy from rocinante.server.node.persistence.data_directory import find_data_directory

app = typer.Typer()


@subcommand(app, "pod", "rocinante pod", "rocinante pod --config rocinante.yaml --name rocinante-3", cls=CliCommand)
def run_pod(
    config: Annotated[
        Path,
        option(
            "--config FILE",
            "Cluster configuration file. It lists the initial members of the cluster.",
            envvar="ROCINANTE_CONFIG",
        ),
    ],
    name: Annotated[str, option("--name POD", "Name of the pod, such as rocinante-3.", envvar="ROCINANTE_NAME")],
    address: Annotated[
        str,
        option(
            "--address HOST",
            "Host name that other nodes use to reach this pod. Required if the configuration does not list the pod.",
            envvar="ROCINANTE_ADDRESS",
        ),
    ] = "",
    data_dir: Annotated[
        Path | None,
        option(
            "--data-dir DIR",
            "Data directory, as for `rocinante node`.",
            envvar="ROCINANTE_DATA_DIR",
            parser=parse_nonempty_path,
        ),
    ] = None,
) -> None:
    """Run a node as a pod of a Kubernetes StatefulSet, and keep cluster membership in sync with its replicas.

    A new pod adds itself to the cluster and is promoted once it has caught up. A pod that is scaled down removes itself
    before it stops, while a pod that only restarts remains a member. The exit status is the same as for `rocinante
    node`."""
    cluster_config, _ = load_config(config)
    if cluster_config.storage.engine is StorageEngine.MEMORY:
        raise InvalidArgument("storage", "must not be memory, because a pod would lose all data when it restarts")
    with queued_output("stdout"):
        logging.basicConfig(
            level=cluster_config.log.level.upper(),
            format="%(asctime)s %(levelname)-7s %(name)s: %(message)s",
            stream=sys.stdout,
            force=True,
        )
        raise SystemExit(
            _build_pod_supervisor(config, cluster_config, StatefulSetClient(name), address, data_dir).run()
        )


def _build_pod_supervisor(
    config: Path, cluster_config: ClusterConfig, stateful_set: StatefulSetClient, address: str, data_dir: Path | None
) -> PodSupervisor:
    """Builds the pod supervisor and its dependencies. Raises InvalidArgument or ConfigError."""
    file = _prepare_config_file(config, cluster_config, stateful_set, address)
    pod_config, _ = load_config(file)
    node_config = pod_config.find_node(stateful_set.pod)
    assert node_config is not None, "the pod was added to the configuration"
    node_client = NodeClient(pod_config, node_config, os.environ.get("ROCINANTE_LISTEN", ""))
    own_addresses = (node_config.address,) if is_ip(node_config.address) else ()
    tls = TlsManager(pod_config.tls_files) if pod_config.tls_files else None
    probe_server = StartupProbeServer(node_config.rest, tls, hosts=node_client.listen or own_addresses)

    def set_not_ready_reason(reason: str) -> None:
        probe_server.reason = reason
        probe_server.open() if reason else probe_server.close()

    peer_endpoints = [peer.endpoint for peer in cluster_config.controllers if peer.id != node_config.id]
    command = [sys.executable, *(["-I"] if sys.flags.isolated else []), "-m", "rocinante", "node"]
    command += ["--config", str(file), "--name", node_config.name]
    return PodSupervisor(
        [*command, *(["--data-dir", str(data_dir)] if data_dir else [])],
        stateful_set,
        PodMembership(node_config, peer_endpoints or [node_config.endpoint], stateful_set, node_client.connect),
        is_founder=cluster_config.find_node(node_config.name) is not None,
        find_data_dir=lambda: _find_existing_data(pod_config, node_config, data_dir),
        fetch_status=node_client.fetch_status,
        refresh_config=lambda: _refresh_config_file(config, stateful_set, address),
        set_probe_reason=set_not_ready_reason,
    )


def _prepare_config_file(
    config: Path, cluster_config: ClusterConfig, stateful_set: StatefulSetClient, address: str
) -> Path:
    """Returns the node's configuration file: the shared cluster configuration if it lists this pod, otherwise a newly
    written copy that adds the pod. Raises InvalidArgument."""
    name = stateful_set.pod
    try:
        address = normalize_address(address) if address else ""
    except ValueError as error:
        raise InvalidArgument("address", str(error)) from None
    listed_node = cluster_config.find_node(name)
    if listed_node is not None:
        if address not in ("", listed_node.address):
            raise InvalidArgument(
                "address",
                f"this pod's address is {address}, but {config} lists {listed_node.address} for {name}: "
                "correct the file",
            )
        return config
    if not address:
        raise InvalidArgument("address", f"{config} does not list {name}: specify its address (ROCINANTE_ADDRESS)")
    file = cluster_config.storage.data_dir / f"{name}.yaml"
    file.parent.mkdir(parents=True, exist_ok=True)
    names = {node_config.name for node_config in cluster_config.controllers}
    unlisted = find_unlisted_pods(names, stateful_set.name, stateful_set.ordinal, address)
    file.write_text(add_nodes_to_yaml(config, unlisted, cluster_config.auth.secret_file))
    return file


def _refresh_config_file(config: Path, stateful_set: StatefulSetClient, address: str) -> None:
    """Regenerates the pod's copy of the configuration. An invalid file only causes a warning, because the node reports
    it."""
    try:
        _prepare_config_file(config, load_config(config)[0], stateful_set, address)
    except (ConfigError, InvalidArgument, OSError) as error:
        logging.getLogger(__name__).warning("could not apply %s: %s", config, error)


def _find_existing_data(config: ClusterConfig, node_config: NodeConfig, data_dir: Path | None) -> Path | None:
    """Returns the directory that contains the node's data, or None. Unreadable data counts as present, so that the node
    reports the error."""
    if data_dir is not None:
        return data_dir if (data_dir / "identity.json").exists() else None
    try:
        return find_data_directory(config, node_config, config.storage.data_dir)
    except DataDirectoryError, StorageError:
        return config.data_directory(node_config)
