"""The `rocinante access` and `rocinante certificate` commands.

`access` generates tokens with their access file entries and validates that file. `certificate` creates a CA and issues
certificates for clusters that have no CA of their own."""

import json
from pathlib import Path
from typing import Annotated, Final

import typer

from rocinante.cli import credentials
from rocinante.cli.common import OfflineCliCommand, get_settings, print_result, subcommand
from rocinante.cli.help import CliGroup, argument, option
from rocinante.cli.output import OutputTable, escape_unprintable, print_error, print_json, print_lines
from rocinante.errors import InvalidArgument
from rocinante.identity import NAME_FORMAT, is_valid_name, normalize_address
lazy from rocinante.config import NO_FILE, load_config
lazy from rocinante.net.ca import CertificateExists, create_ca, issue_certificate
lazy from rocinante.net.tokens import attach_authorities, generate_token, read_client_token
lazy from rocinante.server.auth.access_file import read_caller_entries
lazy from rocinante.server.auth.permissions import parse_permission
lazy from rocinante.server.auth.policy import AccessFileEntry, hash_token

app = typer.Typer(cls=CliGroup, help="Generate access tokens and validate the access file.", no_args_is_help=True)

NameArgument = Annotated[str, argument("NAME", "Name of the token's owner: a user, an application or a datacenter.")]
PermissionOption = Annotated[
    list[str] | None, option("--may RIGHT", "Permission to grant, such as 'keys: read /config/'. May be repeated.")
]
SaveTokenOption = Annotated[
    Path | None,
    option("--save FILE", "Write the token to this new file, for use with --token-file, instead of printing it."),
]
ExistingTokenOption = Annotated[
    Path | None, option("--of FILE", "Use the first token in this file instead of generating a new one.")
]


@subcommand(
    app,
    "token",
    "rocinante access token proxy --may 'sessions: write web'",
    "rocinante access token backup --may admin --save backup.token >> access.yaml",
    cls=OfflineCliCommand,
)
def create_token(
    ctx: typer.Context,
    name: NameArgument,
    may: PermissionOption = None,
    save: SaveTokenOption = None,
    existing_file: ExistingTokenOption = None,
) -> None:
    """Generate a token and print its entry for the access file.

    The entry contains only a hash of the token. The token itself is printed once, to standard error.

    On a node's host, or with `rocinante --config FILE`, the token also carries the CA of the cluster's secret, so
    that its owner needs nothing else. `--of` with `--save` adds the current CA to an existing token."""
    permissions = _normalize_permissions(may or [])
    if not is_valid_name(name):
        raise InvalidArgument("NAME", f"expected {NAME_FORMAT}")
    secret = generate_token() if existing_file is None else _read_first_token(existing_file)
    secret = attach_authorities(secret, _read_secret_authorities(get_settings(ctx).config))
    if save is not None:
        credentials.write_private_file(save, f"{secret}\n", "--save")
    entry = {"name": name, "token": hash_token(secret), "may": permissions}
    if get_settings(ctx).is_json_or_yaml:
        print_json(entry | ({} if save or existing_file else {"secret": secret}))
        return
    if save is None and existing_file is None:
        print_error(f"token for {name} (not stored anywhere, so save it now): {secret}")
    permissions_json = json.dumps(permissions, ensure_ascii=False)
    print_lines(f"  - name: {name}", f"    token: {entry['token']}", f"    may: {permissions_json}")


@subcommand(app, "check", "rocinante access check /etc/rocinante/access.yaml", cls=OfflineCliCommand)
def check_access_file(ctx: typer.Context, file: Annotated[Path, argument("FILE", "The access file.")]) -> None:
    """Validate an access file. Print one line per error, or a table of all callers and their permissions."""
    callers = read_caller_entries(file)
    document = [
        {"name": caller.name, "may": list(map(str, caller.permissions)), "until": caller.expires} for caller in callers
    ]
    rows = (
        [caller.name, _format_credentials(caller), ", ".join(map(str, caller.permissions)), caller.expires]
        for caller in callers
    )
    print_result(ctx, document, OutputTable(("NAME", "SHOWN-BY", "MAY", "UNTIL"), rows))


def _format_credentials(caller: AccessFileEntry) -> str:
    return ", ".join([*(["token"] if caller.hashes else []), *caller.certificates])


def _normalize_permissions(texts: list[str]) -> list[str]:
    """Returns the permissions in the canonical form used in the access file. Raises InvalidArgument."""
    try:
        return [str(parse_permission(text)) for text in texts]
    except ValueError as error:
        raise InvalidArgument("--may", str(error)) from None


def _read_first_token(file: Path) -> str:
    """Returns the first token in a file. Raises InvalidArgument or ConfigError."""
    first_token = read_client_token(file)
    if not first_token:
        raise InvalidArgument("--of", f"{file} contains no token")
    return first_token


def _read_secret_authorities(config_file: Path | None) -> tuple[bytes, ...]:
    """Returns the CAs of a cluster that has a secret. Raises ConfigError."""
    config = credentials.load_node_config(config_file)
    if config is not None and config.auth.secret_file != NO_FILE:
        return credentials.read_cluster_authorities(config)
    print_error("this host has no secret, so the token includes no CA: for a cluster with one, use a node's host")
    return ()


DEFAULT_CERTIFICATE_DIR: Final = Path("certificates")

certificate_app = typer.Typer(
    cls=CliGroup, no_args_is_help=True, help="Create TLS certificates for a CA, nodes and clients."
)

DirectoryOption = Annotated[
    Path, option("--dir DIR", f"Directory for the CA and the certificates (default ./{DEFAULT_CERTIFICATE_DIR}).")
]
RenewOption = Annotated[bool, option("--renew", "Replace existing certificates.")]
_VALIDITY_DAYS: Final = 10_958
"""Duplicated from net/ca.py, which is slow to import."""
DaysOption = Annotated[
    int,
    option("--days", "Validity in days (default: 30 years). Safari accepts at most 459 for a node.", min=1, max=36_500),
]


def _print_created_files(ctx: typer.Context, paths: list[Path]) -> None:
    document = [{"certificate": str(path), "key": str(path.with_suffix(".key"))} for path in paths]
    print_result(ctx, document, (f"{path} and {path.with_suffix('.key').name}" for path in paths))


@subcommand(
    certificate_app,
    "authority",
    'rocinante certificate authority --name "Example load balancers"',
    cls=OfflineCliCommand,
)
def create_authority(
    ctx: typer.Context,
    name: Annotated[str, option("--name NAME", "Name of the CA.")] = "Rocinante",
    directory: DirectoryOption = DEFAULT_CERTIFICATE_DIR,
    days: DaysOption = _VALIDITY_DAYS,
) -> None:
    """Create a certificate authority (CA) to sign node and client certificates.

    Distribute the CA certificate to all nodes and clients so that they trust the certificates it signs. Do not store
    the CA key on the nodes."""
    _print_created_files(ctx, [create_ca(directory, name, days)])


@subcommand(
    certificate_app,
    "nodes",
    "rocinante certificate nodes cluster.yaml",
    "rocinante certificate nodes cluster.yaml --also rocinante.example.net",
    cls=OfflineCliCommand,
)
def issue_node_certificates(
    ctx: typer.Context,
    file: Annotated[Path, argument("FILE", "Cluster configuration file.")],
    directory: DirectoryOption = DEFAULT_CERTIFICATE_DIR,
    days: DaysOption = _VALIDITY_DAYS,
    renew: RenewOption = False,
    also: Annotated[
        list[str] | None,
        option(
            "--also ADDRESS",
            "Additional host name or IP address that clients use to reach the nodes, such as that of a load balancer. "
            "Use *.DOMAIN for a wildcard. May be repeated.",
        ),
    ] = None,
) -> None:
    """Issue a certificate for each node that does not have one, valid for the node's name and address."""
    try:
        extra_addresses = [_normalize_wildcard_address(address) for address in also or ()]
    except ValueError as error:
        raise InvalidArgument("--also", str(error)) from None
    config, _ = load_config(file)
    created, exists_error = [], None
    for node in config.controllers:
        try:
            addresses = dict.fromkeys([node.address, *extra_addresses])
            created.append(issue_certificate(directory, node.name, addresses, days, renew=renew))
        except CertificateExists as error:
            exists_error = error
    if exists_error is not None and not created:
        raise exists_error
    _print_created_files(ctx, created)


def _normalize_wildcard_address(address: str) -> str:
    """Returns the canonical form of an address or of a wildcard domain (`*.example.net`). Raises ValueError."""
    wildcard = "*." if address.startswith("*.") else ""
    return wildcard + normalize_address(address.removeprefix(wildcard))


@subcommand(certificate_app, "client", "rocinante certificate client lb1.example.net", cls=OfflineCliCommand)
def issue_client_certificate(
    ctx: typer.Context,
    name: Annotated[str, argument("NAME", "Name of the client, such as its host name.")],
    directory: DirectoryOption = DEFAULT_CERTIFICATE_DIR,
    days: DaysOption = _VALIDITY_DAYS,
    renew: RenewOption = False,
) -> None:
    """Issue a client certificate."""
    if not name or "/" in name or name in (".", "..", "authority"):
        raise InvalidArgument("name", f"{escape_unprintable(name)} cannot be used as a certificate file name")
    _print_created_files(ctx, [issue_certificate(directory, name, days=days, renew=renew)])
