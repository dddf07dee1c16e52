"""The `rocinante node`, `rocinante config check` and `rocinante version` commands.

`node` runs a node until it is stopped. `config check` validates a cluster configuration file and summarizes its
content."""

import os
import platform
import ssl
from pathlib import Path
from typing import Annotated

import typer
lazy import grpc

from rocinante.cli import credentials
from rocinante.cli.common import OfflineCliCommand, get_settings, parse_nonempty_path, print_result, subcommand
from rocinante.cli.help import CliCommand, CliGroup, argument, option
from rocinante.cli.output import print_error, print_json
from rocinante.compiled import describe_interpreted
from rocinante.errors import EXIT_USAGE, ConfigError
from rocinante.identity import format_endpoint, format_id, server_id
from rocinante.version import DATA_FORMAT, PROTOCOL_VERSION, __version__
lazy from rocinante.config import load_config
lazy from rocinante.config.external_checks import (
    check_audit_file,
    check_listen_addresses,
    check_tls_files,
    resolve_host_names,
)
lazy from rocinante.config.parsers import parse_listen_addresses
lazy from rocinante.net import http2
lazy from rocinante.server.auth.config_checks import check_access_config
lazy from rocinante.server.daemon.data_check import check_data_directories
lazy from rocinante.server.daemon.main import NodeOptions, run

app = typer.Typer()


@subcommand(
    app,
    "node",
    "rocinante node --config /etc/rocinante/rocinante.yaml",
    "rocinante node --config cluster.yaml --name node2 --data-dir /var/lib/rocinante/node2",
    "rocinante node --config cluster.yaml --name node4 --join",
    cls=CliCommand,
)
def run_node(
    config: Annotated[Path, option("--config FILE", "Cluster configuration file.", envvar="ROCINANTE_CONFIG")],
    name: Annotated[
        str | None,
        option(
            "--name NAME",
            "Name of this node in the file's `controllers` list. Default: the first entry whose address is local and "
            "whose ports are free. Required if host names are used with `listen`.",
            envvar="ROCINANTE_NAME",
        ),
    ] = None,
    data_dir: Annotated[
        Path | None,
        option(
            "--data-dir DIR",
            "Data directory of the node. Default: a per-node subdirectory of storage.dataDir.",
            envvar="ROCINANTE_DATA_DIR",
            parser=parse_nonempty_path,
        ),
    ] = None,
    join: Annotated[
        bool,
        option(
            "--join",
            "Join an existing cluster, to which this node is added with `rocinante members add`. "
            "Required only on the first start.",
            envvar="ROCINANTE_JOIN",
        ),
    ] = False,
    listen: Annotated[
        str,
        option(
            "--listen ADDRESS[,ADDRESS]",
            "IP addresses to listen on; 0.0.0.0 or :: for all (default: `listen` from the configuration file, "
            "or else the node's own address).",
            envvar="ROCINANTE_LISTEN",
        ),
    ] = "",
    is_supervised: Annotated[
        bool,
        option(
            "--supervised",
            "Only for `rocinante pod`, which decides when the node may start a new cluster. A member can then vote "
            "without being listed in every YAML.",
        ),
    ] = False,
) -> None:
    """Run a cluster node.

    The node is ready once it has replayed its log. On SIGTERM or Ctrl-C it shuts down gracefully: it transfers
    leadership and completes in-flight requests.

    If the node's address is a host name and `listen` is not set, the node waits until the name resolves to a local
    address. Its data is tied to its address and port, so the node can be renamed in the configuration.

    Exit status: 1 port in use, 2 invalid configuration, 65 data is corrupt or belongs to another node, 74 disk failure,
    75 data directory temporarily unavailable (in use by another process, or out of space)."""
    try:
        addresses = parse_listen_addresses(listen.split(",")) if listen.strip() else ()
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="'--listen'") from None
    raise SystemExit(run(config, NodeOptions(name or None, data_dir, join, addresses, is_supervised)))


@subcommand(app, "version", "rocinante version", "rocinante version -o json", cls=OfflineCliCommand)
def show_version(
    ctx: typer.Context,
    with_transport: Annotated[
        bool, option("--transport", "Include the transport and its libraries in JSON and YAML output.")
    ] = False,
) -> None:
    """Show the versions of this program, the node-to-node protocol, the data format, Python, OpenSSL and the HTTP/2
    library.

    The gRPC transport is that of the nodes in the file named by `rocinante --config FILE`, or else in
    /etc/rocinante/rocinante.yaml. Without a file, it is the built-in transport, `lean`, which all clients use. The
    output describes a process that starts now, not one that is already running.

    JSON output: `{version, protocol_version, data_format, python, openssl, compiled}`. `--transport` adds
    `transport`, `http2_library` and `libraries`."""
    python = platform.python_version()
    openssl = ssl.OPENSSL_VERSION.split()[1]
    interpreted = describe_interpreted()
    transport = _read_transport(get_settings(ctx).config)
    libraries = http2.get_library_versions()
    if transport == "grpcio":
        libraries["grpcio"] = grpc.__version__
    document: dict[str, object] = {
        "version": __version__,
        "protocol_version": PROTOCOL_VERSION,
        "data_format": DATA_FORMAT,
        "python": python,
        "openssl": openssl,
        "compiled": not interpreted,
    }
    if with_transport:
        document |= {"transport": transport, "http2_library": http2.library, "libraries": libraries}
    parts = {"transport": transport, **libraries, "OpenSSL": openssl}
    details = ", ".join(f"{name} {value or 'unknown'}" for name, value in parts.items())
    # Scripts cut fields out of this output, so additions go at the end of the line, outside the parentheses.
    text = [
        f"rocinante {__version__} (protocol {PROTOCOL_VERSION}, data format {DATA_FORMAT}, Python {python}) [{details}]"
    ]
    if interpreted:
        text.append(interpreted)
    print_result(ctx, document, text)


def _read_transport(config_file: Path | None) -> str | None:
    """Returns the gRPC transport of the given or the local configuration, or None if that file cannot be loaded."""
    if config_file is None and not os.access(credentials.LOCAL_CONFIG_FILE, os.F_OK):
        return "lean"
    try:
        return load_config(config_file or credentials.LOCAL_CONFIG_FILE)[0].grpc.transport.value
    except ConfigError:
        return None


config_app = typer.Typer(cls=CliGroup, help="Validate a cluster configuration file.", no_args_is_help=True)


@config_app.callback()
def config() -> None:
    """Validate a cluster configuration file."""


@subcommand(
    config_app,
    "check",
    "rocinante config check /etc/rocinante/rocinante.yaml",
    "rocinante config check cluster.yaml -o json",
    cls=OfflineCliCommand,
)
def check_config(ctx: typer.Context, file: Annotated[Path, argument("FILE", "Cluster configuration file.")]) -> None:
    """Validate a cluster configuration file. Print each error with its line number and key.

    The exit status is 2 if there are errors. On a cluster host, the secret, access files and certificates are also
    checked, and so is the data of its nodes, which fixes the cluster's name, the datacenter and their addresses. Host
    names are resolved, and a name that does not resolve produces a warning.

    JSON output: `{valid, problems, warnings}`, and for a valid file `{cluster, datacenter, controllers}`."""
    try:
        cluster_config, warnings = load_config(file)
        warnings += check_access_config(file, cluster_config) + check_tls_files(file, cluster_config)
        check_listen_addresses(file, cluster_config)
        warnings += check_audit_file(file, cluster_config)
        is_read_by_units = file.resolve() == credentials.LOCAL_CONFIG_FILE.resolve()
        warnings += check_data_directories(file, cluster_config, is_read_by_units=is_read_by_units)
        names, dns_warnings = resolve_host_names(file, cluster_config)
        warnings += dns_warnings
    except ConfigError as error:
        if get_settings(ctx).is_json_or_yaml:
            print_json({"valid": False, "problems": error.problems, "warnings": []})
            raise typer.Exit(EXIT_USAGE) from None
        raise
    controllers = [
        {
            "id": format_id(server_id(node_config.address, node_config.port)),
            "name": node_config.name,
            "endpoint": format_endpoint(node_config.address, node_config.port),
            "rest": node_config.rest,
        }
        for node_config in cluster_config.controllers
    ]
    if not get_settings(ctx).is_json_or_yaml:
        for warning in warnings:
            print_error(f"warning: {warning}")
    document = {"valid": True, "problems": [], "warnings": warnings}
    document |= {
        "cluster": cluster_config.name,
        "datacenter": cluster_config.datacenter,
        "controllers": controllers,
        "names": names,
    }
    document["datacenters"] = [
        {"name": remote.name, "endpoints": remote.endpoints} for remote in cluster_config.datacenters
    ]
    linked = ", ".join(remote.name for remote in cluster_config.datacenters)
    text = f"{file}: valid; cluster {cluster_config.name} in {cluster_config.datacenter}, {len(controllers)} nodes"
    lines = [f"  {name}: {', '.join(addresses) or 'does not resolve'}" for name, addresses in names.items()]
    print_result(ctx, document, [text + (f", linked to {linked}" if linked else ""), *lines])
