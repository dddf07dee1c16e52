"""`rocinante access` makes a token and its lines for the access file, and checks that file.

`rocinante certificate` makes an authority and certificates, for clusters without an authority of their own.
"""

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


app = typer.Typer(cls=Group, help="Make access tokens, and check the access file.", no_args_is_help=True)

NameArgument = Annotated[str, argument("NAME", "The holder of the token: a person, a program, a datacenter.")]
MayOption = Annotated[
    list[str] | None, option("--may RIGHT", "A right of the holder, such as 'keys: read /config/'. May be repeated.")
]
SaveOption = Annotated[
    Path | None,
    option("--save FILE", "Write the token into this new file, which --token-file reads, instead of showing it."),
]
OfOption = Annotated[Path | None, option("--of FILE", "Use the first token of this file instead of making a new one.")]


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
    """Make a token, and print the lines that allow it in the access file.

    These lines have only a hash of the token. The token itself is shown once, on standard error.
    """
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
        complain(f"the token of {name}, which is not kept anywhere: {secret}")
    listed = json.dumps(rights, ensure_ascii=False)
    say(f"  - name: {name}", f"    token: {entry['token']}", f"    may: {listed}")


@verb(app, "check", "rocinante access check /etc/rocinante/access.yaml", cls=OutputCommand)
def check(ctx: typer.Context, file: Annotated[Path, argument("FILE", "The access file.")]) -> None:
    """Check an access file: print a line for each mistake, or a table of all callers and their rights."""
    from rocinante.server.auth.access_file import read_callers

    found = read_callers(file)
    document = [{"name": each.name, "may": list(map(str, each.rights)), "until": each.expires} for each in found]
    rows = ([each.name, _shown_by(each), ", ".join(map(str, each.rights)), each.expires] for each in found)
    answer(ctx, document, Table(("NAME", "SHOWN-BY", "MAY", "UNTIL"), rows))


def _shown_by(listed: Listed) -> str:
    return ", ".join([*(["token"] if listed.hashes else []), *listed.certificates])


def _rights(texts: list[str]) -> list[str]:
    """The rights as the file has them. Raises InvalidArgument."""
    from rocinante.server.auth.permissions import parse_right

    try:
        return [str(parse_right(text)) for text in texts]
    except ValueError as error:
        raise InvalidArgument("--may", str(error)) from None


def _first_of(file: Path) -> str:
    """The first token in a file. Raises InvalidArgument, ConfigError."""
    from rocinante.net.tokens import client_token

    found = client_token(file)
    if not found:
        raise InvalidArgument("--of", f"{file} has no token")
    return found


def _write(file: Path, secret: str) -> None:
    """Writes a file that only its owner can read. Raises InvalidArgument where it exists."""
    try:
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as made:
            made.write(f"{secret}\n")
    except OSError as error:
        raise InvalidArgument("--save", f"{file}: {error.strerror}") from None


DIRECTORY: Final = Path("certificates")

certificate_app = typer.Typer(
    cls=Group, no_args_is_help=True, help="Make certificates for TLS: an authority, nodes, clients."
)

DirectoryOption = Annotated[
    Path, option("--dir DIR", f"The directory of the authority and the certificates (default ./{DIRECTORY}).")
]
RenewOption = Annotated[bool, option("--renew", "Replace certificates that exist already.")]


def _days(default: int) -> Any:
    return option("--days", f"Days for which the certificate is valid (default {default}).", min=1, max=36_500)


def _say_made(ctx: typer.Context, made: list[Path]) -> None:
    document = [{"certificate": str(path), "key": str(path.with_suffix(".key"))} for path in made]
    answer(ctx, document, (f"{path} and {path.with_suffix('.key').name}" for path in made))


@verb(
    certificate_app, "authority", 'rocinante certificate authority --name "Example load balancers"', cls=OutputCommand
)
def authority(
    ctx: typer.Context,
    name: Annotated[str, option("--name NAME", "Name of the authority.")] = "Rocinante",
    directory: DirectoryOption = DIRECTORY,
    days: Annotated[int, _days(3_650)] = 3_650,
) -> None:
    """Make an authority, which signs the certificates of nodes and clients.

    Give its certificate to all nodes and clients, so that they trust what it signs. Keep its key off the nodes.
    """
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
    file: Annotated[Path, argument("FILE", "The cluster YAML.")],
    directory: DirectoryOption = DIRECTORY,
    days: Annotated[int, _days(397)] = 397,
    renew: RenewOption = False,
    also: Annotated[
        list[str] | None,
        option(
            "--also ADDRESS",
            "A further host name or IP address by which clients reach the nodes, such as a load balancer's; or"
            " *.DOMAIN, for all names in it. May be repeated.",
        ),
    ] = None,
) -> None:
    """Make a certificate for each node of the cluster that has none yet, for its name and address."""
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
    """The address in its one spelling; `*.` may stand before a domain. Raises ValueError."""
    star = "*." if address.startswith("*.") else ""
    return star + one_spelling(address.removeprefix(star))


@verb(certificate_app, "client", "rocinante certificate client lb1.example.net", cls=OutputCommand)
def client(
    ctx: typer.Context,
    name: Annotated[str, argument("NAME", "Name of the client, such as its host's.")],
    directory: DirectoryOption = DIRECTORY,
    days: Annotated[int, _days(397)] = 397,
    renew: RenewOption = False,
) -> None:
    """Make a certificate for a client."""
    from rocinante.net.ca import make_certificate

    if not name or "/" in name or name in (".", "..", "authority"):
        raise InvalidArgument("name", f"{shown(name)} cannot be the name of its file")
    _say_made(ctx, [make_certificate(directory, name, days=days, renew=renew)])
