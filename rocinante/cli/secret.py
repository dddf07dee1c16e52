"""The `rocinante secret` commands, which create the cluster secret and print what callers need from it."""

import os
import ssl
import stat
from pathlib import Path
from typing import Annotated, Final

import typer

from rocinante.cli import credentials
from rocinante.cli.common import OfflineCliCommand, get_settings, parse_nonempty_path, print_result, subcommand
from rocinante.cli.help import CliGroup, argument, option
from rocinante.errors import InvalidArgument, NotFound
from rocinante.files import write_file_atomically
lazy from rocinante.net.secret import SecretTlsFiles, create_secret
lazy from rocinante.net.tls import read_authorities
lazy from rocinante.net.tokens import (
    attach_authorities,
    read_client_token,
    replace_authorities,
    resolve_client_token,
    split_token,
)

app = typer.Typer(
    cls=CliGroup,
    help="Create the cluster secret, print its token or CA, and update the CAs in a token.",
    no_args_is_help=True,
)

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


@subcommand(
    app,
    "ca",
    "sudo rocinante secret ca > ca.crt",
    "rocinante secret ca --token-file my.token > ca.crt",
    "sudo rocinante secret ca --browser > browser.crt",
)
def print_authority(
    ctx: typer.Context,
    browser: Annotated[
        bool,
        option("--browser", "Print a certificate that is valid only for the nodes' names. Needs a node's host."),
    ] = False,
) -> None:
    """Print the cluster's CA certificate in PEM format, for tools such as curl, etcdctl and Prometheus.

    It comes from the secret of --config, the caller's token, or else this host's secret. It is not confidential. Import
    only the output of --browser into a browser or a trust store, because the CA itself can certify any site."""
    config_file = get_settings(ctx).config
    pem = _create_browser_authority(config_file) if browser else _find_authorities(config_file)
    print_result(ctx, {"certificates": pem}, pem.splitlines())


def _find_authorities(config_file: Path | None) -> str:
    authorities = split_token(resolve_client_token(None)).authorities
    config = credentials.load_node_config(config_file) if config_file or not authorities else None
    # The token's CAs are outdated while the secret is being replaced.
    if config and (not authorities or credentials.is_readable(config.auth.secret_file)):
        authorities = credentials.read_cluster_authorities(config)
    if not authorities:
        raise NotFound("no CA was found: run the command on a node's host, or give it a token that was created there")
    return "".join(map(ssl.DER_cert_to_PEM_cert, authorities))


def _create_browser_authority(config_file: Path | None) -> str:
    config = credentials.load_node_config(config_file)
    if config is None or not isinstance(files := config.tls_files, SecretTlsFiles):
        raise NotFound("--browser needs a node that issues its certificate from the secret: run it on that node's host")
    return files.create_browser_authority()


@subcommand(app, "trust", "sudo rocinante secret trust ca.crt /etc/rocinante/agents.env", cls=OfflineCliCommand)
def trust_authorities(
    ctx: typer.Context,
    ca_file: Annotated[Path, argument("CA_FILE", "The output of `rocinante secret ca` on a node's host.")],
    token_file: Annotated[Path, argument("FILE", "A token file, or any other text file that contains tokens.")],
) -> None:
    """Replace the CAs that the tokens in a file carry.

    Use it on each caller's host while you replace the secret. The tokens stay valid, and the rest of the file is
    unchanged. Restart the programs that read it."""
    if not (authorities := read_authorities(ca_file)):
        raise InvalidArgument("CA_FILE", f"{ca_file} has no certificate in PEM format")
    file = token_file.resolve()
    text, count = replace_authorities(file.read_bytes().decode("latin-1"), authorities)
    if not count:
        raise InvalidArgument("FILE", f"{token_file} has no token that carries a CA")
    old = file.stat()
    write_file_atomically(file, text.encode("latin-1"), mode=0o600)
    os.chown(file, old.st_uid, old.st_gid)
    file.chmod(stat.S_IMODE(old.st_mode))
    document = {"file": str(token_file), "tokens": count, "authorities": len(authorities)}
    print_result(ctx, document, f"updated {token_file}; trusted CAs: {len(authorities)}")
