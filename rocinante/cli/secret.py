"""The `rocinante secret` commands, which create the cluster secret and print what callers need from it."""

import os
import ssl
from pathlib import Path
from typing import Annotated, Final

import typer

from rocinante.cli import credentials
from rocinante.cli.common import OfflineCliCommand, get_settings, parse_nonempty_path, print_result, subcommand
from rocinante.cli.help import CliGroup, argument, option
from rocinante.errors import InvalidArgument, NotFound
lazy from rocinante.net.secret import create_secret
lazy from rocinante.net.tokens import attach_authorities, read_client_token, resolve_client_token, split_token

app = typer.Typer(cls=CliGroup, help="Create the cluster secret, and print its token or CA.", no_args_is_help=True)

_DEFAULT_FILE: Final = credentials.LOCAL_CONFIG_FILE.with_suffix(".secret")


@subcommand(
    app,
    "create",
    "rocinante secret create",
    "rocinante secret create staging.secret",
    "rocinante secret create --anonymous",
    cls=OfflineCliCommand,
)
def create(
    ctx: typer.Context,
    file: Annotated[
        Path | None,
        argument(
            "[FILE]", f"The new file (default {_DEFAULT_FILE}), or - for standard output.", parser=parse_nonempty_path
        ),
    ] = None,
    anonymous: Annotated[
        bool,
        option(
            "--anonymous",
            "Also admit callers without a token or TLS, to secure a running cluster without an interruption.",
        ),
    ] = False,
) -> None:
    """Create the file that gives a cluster TLS and authentication.

    It has a CA and the node token. Create it once, and copy it to every node together with the cluster YAML. A node
    looks for it at the YAML's path with the suffix .secret, unless auth.secretFile is set."""
    content = create_secret(allows_anonymous=anonymous)
    file = file or _DEFAULT_FILE
    if file == Path("-"):
        print_result(ctx, {"secret": content}, content.splitlines())
        return
    if os.path.lexists(file):
        raise InvalidArgument("FILE", f"{file} already exists, and nodes that have it would reject a new secret")
    credentials.write_private_file(file, content, "FILE")
    print_result(ctx, {"file": str(file)}, f"created {file}: copy it to every node, together with the cluster YAML")


@subcommand(app, "token", "sudo rocinante secret token", "rocinante secret token --config cluster.yaml")
def print_token(ctx: typer.Context) -> None:
    """Print the node token, which has all permissions, together with the CA.

    Use it to log in to the web UI. Give agents and applications their own tokens with `rocinante access token`."""
    config = credentials.load_node_config(get_settings(ctx).config)
    if not (config and (file := config.auth.node_token_file) and (token := read_client_token(file))):
        raise NotFound("this host has no node token: run the command on a node's host, or use --config FILE")
    token = attach_authorities(token, credentials.read_cluster_authorities(config))
    print_result(ctx, {"token": token}, token)


@subcommand(app, "ca", "sudo rocinante secret ca > ca.crt", "rocinante secret ca --token-file my.token > ca.crt")
def print_authority(ctx: typer.Context) -> None:
    """Print the cluster's CA certificate in PEM format, for tools such as curl, etcdctl, Prometheus and browsers.

    It comes from the caller's token, or else from this host's secret. It is not confidential."""
    authorities = split_token(resolve_client_token(None)).authorities
    if not authorities and (config := credentials.load_node_config(get_settings(ctx).config)):
        authorities = credentials.read_cluster_authorities(config)
    if not authorities:
        raise NotFound("no CA was found: run the command on a node's host, or give it a token that was created there")
    pem = "".join(map(ssl.DER_cert_to_PEM_cert, authorities))
    print_result(ctx, {"certificates": pem}, pem.splitlines())
