"""`rocinante node` runs one node until it is told to stop, `rocinante config check` checks a cluster YAML and shows its
content, and `rocinante version` shows the version."""

from __future__ import annotations

import platform
from pathlib import Path
from typing import Annotated

import typer

from rocinante import native
from rocinante.cli.common import OutputCommand, answer, settings, some_path, verb
from rocinante.cli.help import Command, Group, argument, option
from rocinante.cli.output import complain, say_json
from rocinante.errors import EXIT_USAGE, ConfigError
from rocinante.identity import endpoint, format_id, server_id
from rocinante.version import DATA_FORMAT, PROTOCOL_VERSION, __version__

app = typer.Typer()


@verb(
    app,
    "node",
    "rocinante node --config /etc/rocinante/rocinante.yaml",
    "rocinante node --config cluster.yaml --name node2 --data-dir /var/lib/rocinante/node2",
    "rocinante node --config cluster.yaml --name node4 --join",
    cls=Command,
)
def node(
    config: Annotated[Path, option("--config FILE", "The cluster YAML.", envvar="ROCINANTE_CONFIG")],
    name: Annotated[
        str | None,
        option(
            "--name NAME",
            "Name of this node's controller in the file. Default: the first one whose address is on this host"
            " and whose ports are free. Needed for host names with `listen`.",
            envvar="ROCINANTE_NAME",
        ),
    ] = None,
    data_dir: Annotated[
        Path | None,
        option(
            "--data-dir DIR",
            "Directory of the node's data. Default: one for this node below the file's storage.dataDir.",
            envvar="ROCINANTE_DATA_DIR",
            parser=some_path,
        ),
    ] = None,
    join: Annotated[
        bool,
        option(
            "--join",
            "Join an existing cluster, to which `rocinante members add` adds this node. Only the first start needs it.",
            envvar="ROCINANTE_JOIN",
        ),
    ] = False,
    listen: Annotated[
        str,
        option(
            "--listen ADDRESS[,ADDRESS]",
            "IP addresses on which the node listens; 0.0.0.0 or :: for all (default: those of `listen` in the"
            " file, otherwise the node's own).",
            envvar="ROCINANTE_LISTEN",
        ),
    ] = "",
) -> None:
    """Run one node of a cluster.

    The node is ready once it has replayed its log. SIGTERM and Ctrl-C stop it gracefully: it hands leadership over, and
    finishes the requests in flight.

    If its address is a host name, it waits until that name gives an address of this host, unless `listen` says where to
    listen. Its data belongs to its address and port, so the controller may get another name.

    Exit status: 1 a port is taken, 2 the file is wrong, 65 the data is damaged or another node's, 74 the disk failed,
    75 the data directory cannot be used now (another process has it, or there is no room).
    """
    from rocinante.config.parsers import listen_addresses
    from rocinante.server.daemon.main import run

    try:
        places = listen_addresses(listen.split(",")) if listen.strip() else ()
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="'--listen'") from None
    raise SystemExit(run(config, name or None, data_dir, join=join, listen=places))


@verb(app, "version", "rocinante version", "rocinante version -o json", cls=OutputCommand)
def version(ctx: typer.Context) -> None:
    """Show the version of this command, of the protocol between nodes and of the data format."""
    python = platform.python_version()
    document = {
        "version": __version__,
        "protocol_version": PROTOCOL_VERSION,
        "data_format": DATA_FORMAT,
        "python": python,
        "compiled": native.in_use,
    }
    text = [f"rocinante {__version__} (protocol {PROTOCOL_VERSION}, data format {DATA_FORMAT}, Python {python})"]
    if not native.in_use:
        text.append(f"Without its compiled module, so flows take longer: {native.why_not}")
    answer(ctx, document, text)


config_app = typer.Typer(cls=Group, help="Check a cluster YAML.", no_args_is_help=True)


@config_app.callback()
def config() -> None:
    """Check a cluster YAML."""


@verb(
    config_app,
    "check",
    "rocinante config check /etc/rocinante/rocinante.yaml",
    "rocinante config check cluster.yaml -o json",
    cls=OutputCommand,
)
def check(ctx: typer.Context, file: Annotated[Path, argument("FILE", "The cluster YAML.")]) -> None:
    """Check a cluster YAML: print a line for each mistake, with its line and key.

    The exit status is 2 if there is one. On a host of the cluster, the access files and certificates are checked, too.
    Host names are looked up, and a name without an address gives a warning."""
    from rocinante.config import load_config
    from rocinante.config.external_checks import check_tls_files, look_names_up
    from rocinante.server.auth.access_file import check_access

    try:
        found, warnings = load_config(file)
        warnings += check_access(file, found) + check_tls_files(file, found)
        names, unknown = look_names_up(file, found)
        warnings += unknown
    except ConfigError as error:
        if settings(ctx).json:
            say_json({"valid": False, "problems": error.problems, "warnings": []})
            raise typer.Exit(EXIT_USAGE) from None
        raise
    controllers = [
        {
            "id": format_id(server_id(controller.address, controller.port)),
            "name": controller.name,
            "endpoint": endpoint(controller.address, controller.port),
            "rest": controller.rest,
        }
        for controller in found.controllers
    ]
    if not settings(ctx).json:
        for warning in warnings:
            complain(f"warning: {warning}")
    document = {"valid": True, "problems": [], "warnings": warnings}
    document |= {"cluster": found.name, "datacenter": found.datacenter, "controllers": controllers, "names": names}
    document["datacenters"] = [{"name": each.name, "endpoints": each.endpoints} for each in found.datacenters]
    linked = ", ".join(each.name for each in found.datacenters)
    text = f"{file}: valid; cluster {found.name} in {found.datacenter}, {len(controllers)} controllers"
    lines = [f"  {name}: {', '.join(addresses) or 'no address now'}" for name, addresses in names.items()]
    answer(ctx, document, [text + (f", linked to {linked}" if linked else ""), *lines])
