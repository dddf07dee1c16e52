"""`rocinante members` and `rocinante leader`: the membership of the cluster, who leads, and handing leadership over."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from rocinante.cli.common import ClusterGroup, YesOption, answer, from_cluster, make_sure, settings, verb
from rocinante.cli.help import argument, option
from rocinante.cli.output import Columns, Table, say, shown
from rocinante.errors import FailedPrecondition, InvalidArgument, NotFound, RocinanteError, Unavailable
from rocinante.identity import endpoint, format_id, is_ip, one_spelling, split_endpoint

if TYPE_CHECKING:
    from rocinante.client import Client, Member, Members

app = typer.Typer(cls=ClusterGroup, help="List, add, promote, move and remove nodes.")
_names = from_cluster(lambda client, _: (member.name for member in client.cluster.members().members))
NodeArgument = Annotated[
    str, argument("NODE", "The node's name, its HOST:PORT, or its id (16 hex digits).", autocompletion=_names)
]
_NAMES_RULES: Final = 3
"""The rules from which on members may have host names (server/node/consensus/membership.py)."""
_STEPS: Final = """
On the host of {name}, now:
  systemctl stop rocinante@{name}
  mv /var/lib/rocinante/{name} /var/lib/rocinante/{name}.before
  # in /etc/rocinante/rocinante.yaml, here and on the other hosts: {place}
  echo ROCINANTE_OPTIONS=--join > /etc/rocinante/{name}.env
  systemctl start rocinante@{name}
Then, and before the next node moves:
  rocinante members promote {name}"""


@app.callback(invoke_without_command=True)
def members(ctx: typer.Context) -> None:
    """List, add, promote, move and remove nodes. Without a verb of its own: list."""
    if ctx.invoked_subcommand is None:
        list_(ctx)


@verb(app, "list", "rocinante members list", "rocinante members -o json")
def list_(ctx: typer.Context) -> None:
    """List the nodes of the cluster."""
    with settings(ctx).client() as client:
        show_members(ctx, client.cluster.members())


@verb(
    app,
    "add",
    "rocinante members add 127.0.0.1:35004 --name node4 --rest 8004",
    "rocinante members add node4.example.net:35001 --name node4 --rest 8001",
    "rocinante members promote node4",
)
def add(
    ctx: typer.Context,
    endpoint: Annotated[str, argument("ADDRESS:PORT", "The new node's gRPC address: an IP address or a host name.")],
    name: Annotated[str, option("--name NAME", "Name of the new node (default: its address).")] = "",
    rest: Annotated[int, option("--rest PORT", "REST port of the new node.", min=0, max=65535)] = 0,
    voter: Annotated[
        bool,
        option(
            "--voter",
            "Give the node a vote at once. If the leader dies before the new node has caught up, a small "
            "cluster may not be able to elect another one.",
        ),
    ] = False,
) -> None:
    """Add a node as a learner: it gets all data, but has no vote until `members promote`."""
    host, port = endpoint_parts(endpoint)
    with settings(ctx).client() as client:
        show_members(ctx, client.cluster.add(host, port, name=name, rest=rest, voter=voter))


@verb(app, "promote", "rocinante members promote node4")
def promote(ctx: typer.Context, node: NodeArgument) -> None:
    """Give a learner that has caught up a vote."""
    with settings(ctx).client() as client:
        show_members(ctx, client.cluster.promote(find_member(client, node).id))


@verb(app, "remove", "rocinante members remove node4", "rocinante members remove 127.0.0.1:35004")
def remove(ctx: typer.Context, node: NodeArgument, yes: YesOption = False) -> None:
    """Remove a node. Its data must not be used for this cluster again. At a terminal the command asks first."""
    with settings(ctx).client() as client:
        member = find_member(client, node)
        make_sure(
            f"this removes {member.name} ({member.endpoint}); before it can join again, its data must be deleted",
            yes=yes,
        )
        show_members(ctx, client.cluster.remove(member.id))


@verb(app, "move", "rocinante members move node3 node3.example.net:35001", "rocinante members promote node3")
def move(
    ctx: typer.Context,
    node: NodeArgument,
    to: Annotated[str, argument("ADDRESS:PORT", "Its new address: a host name or an IP address.")],
    yes: YesOption = False,
) -> None:
    """Give a node another address, such as its host name. One node at a time.

    The node is removed, and added again as a learner with the same name. The command prints the steps for its host.
    Until the node is back, the other nodes need a majority. At a terminal the command asks first."""
    # A node's id follows from its address, so with another one it is another member.
    host, port = endpoint_parts(to)
    options = settings(ctx)
    with options.client() as client:
        member = find_member(client, node)
        _check(client, member, endpoint(host, port))
        make_sure(f"this removes {member.name} ({member.endpoint}), until it is back as {to}", yes=yes)
        if member.leader:
            client.cluster.transfer(timeout_s=options.timeout_s)
        client.cluster.remove(member.id)
        try:
            found = client.cluster.add(host, port, name=member.name, rest=member.rest)
        except RocinanteError as error:
            again = f"rocinante members add {endpoint(host, port)} --name {member.name} --rest {member.rest}"
            raise FailedPrecondition(
                f"{member.name} was removed, and not added again: {error}. To add it: {again}"
            ) from None
        show_members(ctx, found)
    if not options.json:
        say(*steps(member, host, port).split("\n"))


def steps(member: Member, host: str, port: int) -> str:
    """The steps that are left to do on the member's host."""
    place = f"address: {host}" + (f", port: {port}" if port != member.port else "")
    return _STEPS.format(name=shown(member.name), place=place)


def _check(client: Client, member: Member, place: str) -> None:
    """Raises FailedPrecondition where the cluster would stop, or could not take the node back."""
    status = client.cluster.status()
    if member.endpoint == place:
        raise FailedPrecondition(f"{member.name} has the address {place} already")
    if not is_ip(split_endpoint(place)[0]) and status.rules < _NAMES_RULES:
        raise FailedPrecondition("some member takes only IP addresses: upgrade all nodes first")
    if member.learner:
        return
    others = [each for each in client.cluster.members().members if not each.learner and each.id != member.id]
    if not others:
        raise FailedPrecondition(f"{member.name} is the only voter: add another node first, or restore a backup")
    reached = {status.id, *(peer.id for peer in status.peers if peer.connected)}
    away = [each.name for each in others if each.id not in reached]
    if 2 * len(away) >= len(others):
        raise FailedPrecondition(f"without {member.name} there would be no majority (away: {', '.join(away)})")


def find_member(client: Client, node: str) -> Member:
    """Finds a member by name, endpoint or id. Raises NotFound."""
    members = client.cluster.members().members
    try:
        node = endpoint(*split_endpoint(node))  # in the spelling of the members
    except ValueError:
        pass  # a name or an id
    for member in members:
        if node in (member.name, member.endpoint, format_id(member.id)):
            return member
    known = ", ".join(f"{member.name} ({member.endpoint})" for member in members)
    raise NotFound(f"no member is called {node!r}; there are {known}")


def show_members(ctx: typer.Context, members: Members) -> None:
    document = {
        "members": [member_json(member) for member in members.members],
        "changing": members.joint,
        "index": members.index,
    }
    columns: Columns = {
        "NODE": "name",
        "ENDPOINT": "endpoint",
        "REST": lambda member: member.rest or "-",
        "KIND": lambda member: "learner" if member.learner else "voter",
        "LEADER": lambda member: "yes" if member.leader else "",
        "ID": lambda member: format_id(member.id),
    }
    notes = ["A membership change is under way."] if members.joint else []
    answer(ctx, document, Table.of(members.members, columns, right=("REST",), notes=notes))


def endpoint_parts(endpoint: str) -> tuple[str, int]:
    """The address and the port, from the command line. Raises BadParameter."""
    from rocinante.client.endpoints import parse_endpoint

    try:
        address, port = split_endpoint(parse_endpoint(endpoint))
        return one_spelling(address), port
    except InvalidArgument as error:
        said = error.message.removeprefix(f"{error.field}: ")
    except ValueError as error:
        said = str(error)
    raise typer.BadParameter(said, param_hint="'ADDRESS:PORT'")


def member_json(member: Member) -> dict[str, Any]:
    return asdict(member) | {"id": format_id(member.id), "endpoint": member.endpoint}


leader_app = typer.Typer(cls=ClusterGroup, help="Show the leader, or hand leadership over.")


@leader_app.callback(invoke_without_command=True)
def leader(ctx: typer.Context) -> None:
    """Show the leader, or hand leadership over. Without a verb of its own: show."""
    if ctx.invoked_subcommand is None:
        show_leader(ctx)


@verb(leader_app, "show", "rocinante leader", "rocinante leader show -o json")
def show_leader(ctx: typer.Context) -> None:
    """Show the leader. The exit status is 3 if none is known."""
    with settings(ctx).client() as client:
        found = client.cluster.leader()
    if found is None:
        raise Unavailable("no leader is known: a majority of the nodes must run and reach each other")
    answer(ctx, member_json(found), f"{found.name} ({found.endpoint})")


@verb(leader_app, "transfer", "rocinante leader transfer", "rocinante leader transfer node2")
def transfer(
    ctx: typer.Context,
    to: Annotated[
        str | None,
        argument("NODE", "The next leader: name, HOST:PORT or id (default: any voter).", autocompletion=_names),
    ] = None,
) -> None:
    """Hand leadership over to another node. Clients notice nothing, and the command returns when that node leads."""
    options = settings(ctx)
    with options.client() as client:
        wanted = find_member(client, to).id if to is not None else 0
        identifier = client.cluster.transfer(wanted, timeout_s=options.timeout_s)
        found = next((member for member in client.cluster.members().members if member.id == identifier), None)
    answer(
        ctx,
        {"leader": format_id(identifier), "leader_endpoint": found.endpoint if found else None},
        f"{found.name} ({found.endpoint}) leads" if found else f"{format_id(identifier)} leads",
    )
