"""The `rocinante pod` command, which runs a node as a pod of a Kubernetes StatefulSet."""

from __future__ import annotations

import logging
import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from rocinante.cli.common import some_path, verb
from rocinante.cli.help import Command, option
from rocinante.errors import ConfigError, DataDirectoryError, InvalidArgument, StorageError

if TYPE_CHECKING:
    from rocinante.config import ClusterConfig, Controller
    from rocinante.kubernetes import Pod, StatefulSet

app = typer.Typer()


@verb(app, "pod", "rocinante pod", "rocinante pod --config rocinante.yaml --name rocinante-3", cls=Command)
def pod(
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
        option("--data-dir DIR", "Data directory, as for `rocinante node`.", envvar="ROCINANTE_DATA_DIR", parser=some_path),
    ] = None,
) -> None:
    """Run a node as a pod of a Kubernetes StatefulSet, and keep cluster membership in sync with its replicas.

    A new pod adds itself to the cluster and is promoted once it has caught up. A pod that is scaled down removes itself
    before it stops, while a pod that only restarts remains a member. The exit status is the same as for `rocinante
    node`."""
    from rocinante.config import StorageEngine, load_config
    from rocinante.kubernetes import StatefulSet
    from rocinante.log_queue import queued_output

    loaded, _ = load_config(config)
    if loaded.storage.engine is StorageEngine.MEMORY:
        raise InvalidArgument("storage", "must not be memory, because a pod would lose all data when it restarts")
    with queued_output("stdout"):
        logging.basicConfig(
            level=loaded.log.level.upper(),
            format="%(asctime)s %(levelname)-7s %(name)s: %(message)s",
            stream=sys.stdout,
            force=True,
        )
        raise SystemExit(_pod(config, loaded, StatefulSet(name), address, data_dir).run())


def _pod(config: Path, loaded: ClusterConfig, stateful_set: StatefulSet, address: str, data_dir: Path | None) -> Pod:
    """Builds the pod supervisor and its dependencies. Raises InvalidArgument or ConfigError."""
    from rocinante.config import load_config
    from rocinante.identity import is_ip
    from rocinante.kubernetes import Asking, Pod, Seat
    from rocinante.net.tls import Tls
    from rocinante.server.daemon.startup_probe import EarlyRest

    file = _file(config, loaded, stateful_set, address)
    described, _ = load_config(file)
    controller = described.controller(stateful_set.pod)
    assert controller is not None, "the pod was added to the configuration"
    asking = Asking(described, controller, os.environ.get("ROCINANTE_LISTEN", ""))
    own = (controller.address,) if is_ip(controller.address) else ()
    tls = Tls(described.tls.files) if described.tls.files else None
    early = EarlyRest(controller.rest, tls, hosts=asking.listen or own)

    def tell_probes(why: str) -> None:
        early.why = why
        early.open() if why else early.close()

    others = [each.endpoint for each in loaded.controllers if each.id != controller.id]
    command = [sys.executable, *(["-I"] if sys.flags.isolated else []), "-m", "rocinante", "node"]
    command += ["--config", str(file), "--name", controller.name]
    return Pod(
        [*command, *(["--data-dir", str(data_dir)] if data_dir else [])],
        stateful_set,
        Seat(controller, others or [controller.endpoint], stateful_set, asking.connect),
        is_founder=loaded.controller(controller.name) is not None,
        data=lambda: _data(described, controller, data_dir),
        status=asking.status,
        renew=lambda: _renew(config, stateful_set, address),
        tell_probes=tell_probes,
    )


def _file(config: Path, loaded: ClusterConfig, stateful_set: StatefulSet, address: str) -> Path:
    """Returns the configuration file for the node: the cluster's file if it lists this pod, otherwise a newly written
    copy that includes the pod. Raises InvalidArgument."""
    from rocinante.identity import one_spelling
    from rocinante.kubernetes import further_pods, with_controllers

    name = stateful_set.pod
    try:
        address = one_spelling(address) if address else ""
    except ValueError as error:
        raise InvalidArgument("address", str(error)) from None
    known = loaded.controller(name)
    if known is not None:
        if address not in ("", known.address):
            raise InvalidArgument(
                "address", f"this pod's address is {address}, but {config} lists {known.address} for {name}: correct the file"
            )
        return config
    if not address:
        raise InvalidArgument("address", f"{config} does not list {name}: specify its address (ROCINANTE_ADDRESS)")
    file = loaded.storage.data_dir / f"{name}.yaml"
    file.parent.mkdir(parents=True, exist_ok=True)
    names = {controller.name for controller in loaded.controllers}
    file.write_text(with_controllers(config, further_pods(names, stateful_set.name, stateful_set.ordinal, address)))
    return file


def _renew(config: Path, stateful_set: StatefulSet, address: str) -> None:
    """Regenerates the pod's copy of the configuration. An invalid file only causes a warning, because the node reports
    it."""
    from rocinante.config import load_config

    try:
        _file(config, load_config(config)[0], stateful_set, address)
    except (ConfigError, InvalidArgument, OSError) as error:
        logging.getLogger(__name__).warning("could not apply %s: %s", config, error)


def _data(config: ClusterConfig, controller: Controller, asked: Path | None) -> Path | None:
    """Returns the directory that contains the node's data, or None. Unreadable data counts as present, so that the node
    reports the error."""
    from rocinante.server.node.persistence.data_directory import find

    if asked is not None:
        return asked if (asked / "identity.json").exists() else None
    try:
        return find(config, controller, config.storage.data_dir)
    except (DataDirectoryError, StorageError):
        return config.data_directory(controller)
