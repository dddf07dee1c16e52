"""The `rocinante access` and `rocinante certificate` commands.

`access` generates tokens with their access file entries and validates that file. `certificate` creates a CA and issues
certificates for clusters that have no CA of their own."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from rocinante.cli.common import OutputCommand, answer, settings, verb
from rocinante.cli.help import Group, argument, option
from rocinante.cli.output import Table, complain, say, say_json, shown
from rocinante.errors import InvalidArgument
from rocinante.identity import NAME, is_name, one_spelling

if TYPE_CHECKING:
    from rocinante.server.auth.policy import Listed


app = typer.Typer(cls=Group, help="Generate access tokens and validate the access file.", no_args_is_help=True)

NameArgument = Annotated[str, argument("NAME", "Name of the token's owner: a user, an application or a datacenter.")]
MayOption = Annotated[
    list[str] | None, option("--may RIGHT", "Permission to grant, such as 'keys: read /config/'. May be repeated.")
]
SaveOption = Annotated[
    Path | None,
    option("--save FILE", "Write the token to this new file, for use with --token-file, instead of printing it."),
]
OfOption = Annotated[Path | None, option("--of FILE", "Use the first token in this file instead of generating a new one.")]


@verb(
    app,
    "token",
    "rocinante access token balancer --may 'flows: write'",
    "rocinante access token backup --may admin --save backup.token >> access.yaml",
    cls=OutputCommand,
)
def token(
    ctx: typer.Context, name: NameArgument, may: MayOption = None, save: SaveOption = None, of: OfOption = None
) -> None:
    """Generate a token and print its entry for the access file.

    The entry contains only a hash of the token. The token itself is printed once, to standard error."""
    from rocinante.server.auth.policy import hash_of, make_token

    rights = _rights(may or [])
    if not is_name(name):
        raise InvalidArgument("NAME", f"expected {NAME}")
    secret = make_token() if of is None else _first_of(of)
    if save is not None:
        _write(save, secret)
    entry = {"name": name, "token": hash_of(secret), "may": rights}
    if settings(ctx).json:
        say_json(entry | ({} if save or of else {"secret": secret}))
        return
    if save is None and of is None:
        complain(f"token for {name} (not stored anywhere, so save it now): {secret}")
    listed = json.dumps(rights, ensure_ascii=False)
    say(f"  - name: {name}", f"    token: {entry['token']}", f"    may: {listed}")


@verb(app, "check", "rocinante access check /etc/rocinante/access.yaml", cls=OutputCommand)
def check(ctx: typer.Context, file: Annotated[Path, argument("FILE", "The access file.")]) -> None:
    """Validate an access file. Print one line per error, or a table of all callers and their permissions."""
    from rocinante.server.auth.access_file import read_callers

    found = read_callers(file)
    document = [{"name": each.name, "may": list(map(str, each.rights)), "until": each.expires} for each in found]
    rows = ([each.name, _shown_by(each), ", ".join(map(str, each.rights)), each.expires] for each in found)
    answer(ctx, document, Table(("NAME", "SHOWN-BY", "MAY", "UNTIL"), rows))


def _shown_by(listed: Listed) -> str:
    return ", ".join([*(["token"] if listed.hashes else []), *listed.certificates])


def _rights(texts: list[str]) -> list[str]:
    """Returns the permissions in the canonical form used in the access file. Raises InvalidArgument."""
    from rocinante.server.auth.permissions import parse_right

    try:
        return [str(parse_right(text)) for text in texts]
    except ValueError as error:
        raise InvalidArgument("--may", str(error)) from None


def _first_of(file: Path) -> str:
    """Returns the first token in a file. Raises InvalidArgument or ConfigError."""
    from rocinante.net.tokens import client_token

    found = client_token(file)
    if not found:
        raise InvalidArgument("--of", f"{file} contains no token")
    return found


def _write(file: Path, secret: str) -> None:
    """Writes a token to a new file that only its owner can read. Raises InvalidArgument if the file exists."""
    try:
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as made:
            made.write(f"{secret}\n")
    except OSError as error:
        raise InvalidArgument("--save", f"{file}: {error.strerror}") from None


DIRECTORY: Final = Path("certificates")

certificate_app = typer.Typer(
    cls=Group, no_args_is_help=True, help="Create TLS certificates for a CA, nodes and clients."
)

DirectoryOption = Annotated[
    Path, option("--dir DIR", f"Directory for the CA and the certificates (default ./{DIRECTORY}).")
]
RenewOption = Annotated[bool, option("--renew", "Replace existing certificates.")]


def _days(default: int) -> Any:
    return option("--days", f"Validity period of the certificate in days (default {default}).", min=1, max=36_500)


def _say_made(ctx: typer.Context, made: list[Path]) -> None:
    document = [{"certificate": str(path), "key": str(path.with_suffix(".key"))} for path in made]
    answer(ctx, document, (f"{path} and {path.with_suffix('.key').name}" for path in made))


@verb(
    certificate_app, "authority", 'rocinante certificate authority --name "Example load balancers"', cls=OutputCommand
)
def authority(
    ctx: typer.Context,
    name: Annotated[str, option("--name NAME", "Name of the CA.")] = "Rocinante",
    directory: DirectoryOption = DIRECTORY,
    days: Annotated[int, _days(3_650)] = 3_650,
) -> None:
    """Create a certificate authority (CA) to sign node and client certificates.

    Distribute the CA certificate to all nodes and clients so that they trust the certificates it signs. Do not store
    the CA key on the nodes."""
    from rocinante.net.ca import make_authority

    _say_made(ctx, [make_authority(directory, name, days)])


@verb(
    certificate_app,
    "nodes",
    "rocinante certificate nodes cluster.yaml",
    "rocinante certificate nodes cluster.yaml --also rocinante.example.net",
    cls=OutputCommand,
)
def nodes(
    ctx: typer.Context,
    file: Annotated[Path, argument("FILE", "Cluster configuration file.")],
    directory: DirectoryOption = DIRECTORY,
    days: Annotated[int, _days(397)] = 397,
    renew: RenewOption = False,
    also: Annotated[
        list[str] | None,
        option(
            "--also ADDRESS",
            "Additional host name or IP address that clients use to reach the nodes, such as that of a load balancer. Use *.DOMAIN for a wildcard. May be repeated.",
        ),
    ] = None,
) -> None:
    """Issue a certificate for each node that does not have one, valid for the node's name and address."""
    from rocinante.config import load_config
    from rocinante.net.ca import FileExists, make_certificate

    try:
        others = [_maybe_of_all(address) for address in also or ()]
    except ValueError as error:
        raise InvalidArgument("--also", str(error)) from None
    config, _ = load_config(file)
    made, there = [], None
    for controller in config.controllers:
        try:
            addresses = dict.fromkeys([controller.address, *others])
            made.append(make_certificate(directory, controller.name, addresses, days, renew=renew))
        except FileExists as error:
            there = error
    if there is not None and not made:
        raise there
    _say_made(ctx, made)


def _maybe_of_all(address: str) -> str:
    """Returns the canonical form of an address or of a wildcard domain (`*.example.net`). Raises ValueError."""
    star = "*." if address.startswith("*.") else ""
    return star + one_spelling(address.removeprefix(star))


@verb(certificate_app, "client", "rocinante certificate client lb1.example.net", cls=OutputCommand)
def client(
    ctx: typer.Context,
    name: Annotated[str, argument("NAME", "Name of the client, such as its host name.")],
    directory: DirectoryOption = DIRECTORY,
    days: Annotated[int, _days(397)] = 397,
    renew: RenewOption = False,
) -> None:
    """Issue a client certificate."""
    from rocinante.net.ca import make_certificate

    if not name or "/" in name or name in (".", "..", "authority"):
        raise InvalidArgument("name", f"{shown(name)} cannot be used as a certificate file name")
    _say_made(ctx, [make_certificate(directory, name, days=days, renew=renew)])
