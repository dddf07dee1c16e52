"""The `rocinante members` and `rocinante leader` commands, which manage cluster membership and leadership."""

from dataclasses import asdict
from typing import Annotated, Any, Final

import typer

from rocinante.cli.common import (
    ClusterCliGroup,
    YesOption,
    cluster_completer,
    confirm_action,
    get_settings,
    print_result,
    subcommand,
)
from rocinante.cli.help import argument, option
from rocinante.cli.output import Columns, OutputTable, escape_unprintable, print_lines
from rocinante.errors import FailedPrecondition, NotFound, RocinanteError, Unavailable
from rocinante.identity import format_endpoint, format_id, normalize_address, split_endpoint
lazy from rocinante.client import Client, Member, Members

app = typer.Typer(cls=ClusterCliGroup, help="List, add, promote, move and remove nodes.")
_complete_members = cluster_completer(lambda client, _: (member.name for member in client.cluster.members().members))
NodeArgument = Annotated[
    str, argument("NODE", "Node name, HOST:PORT, or ID (16 hex digits).", autocompletion=_complete_members)
]
_MOVE_INSTRUCTIONS: Final = """
Now run on the host of {name}:
  systemctl stop rocinante@{name}
  mv /var/lib/rocinante/{name} /var/lib/rocinante/{name}.before
  # in /etc/rocinante/rocinante.yaml on all hosts, set {place}
  # on the other nodes' hosts, run: systemctl reload 'rocinante@*'
  echo ROCINANTE_OPTIONS=--join > /etc/rocinante/{name}.env
  systemctl start rocinante@{name}
Then, before moving another node:
  rocinante members promote {name}"""


@app.callback(invoke_without_command=True)
def members(ctx: typer.Context) -> None:
    """List, add, promote, move and remove nodes. The default subcommand is list."""
    if ctx.invoked_subcommand is None:
        list_members(ctx)


@subcommand(app, "list", "rocinante members list", "rocinante members -o json")
def list_members(ctx: typer.Context) -> None:
    """List the members of the cluster.

    JSON output: `{members: [{id, name, endpoint, address, port, rest, learner, leader}], changing, index}`, also for
    the other `members` commands."""
    with get_settings(ctx).connect() as client:
        print_members(ctx, client.cluster.members())


@subcommand(
    app,
    "add",
    "rocinante members add 127.0.0.1:35004 --name node4 --rest 8004",
    "rocinante members add node4.example.net:7400 --name node4 --rest 7401",
    "rocinante members promote node4",
)
def add_member(
    ctx: typer.Context,
    endpoint: Annotated[
        str, argument("ADDRESS:PORT", "gRPC endpoint of the new node. ADDRESS is an IP address or a host name.")
    ],
    name: Annotated[str, option("--name NAME", "Name of the new node (default: its address).")] = "",
    rest: Annotated[int, option("--rest PORT", "REST port of the new node.", min=0, max=65535)] = 0,
    voter: Annotated[
        bool,
        option(
            "--voter",
            "Add the node as a voter immediately. If the leader fails before the new node has caught up, "
            "a small cluster may be unable to elect a new leader.",
        ),
    ] = False,
) -> None:
    """Add a node as a learner, which receives all data but does not vote until `members promote`."""
    host, port = parse_endpoint_argument(endpoint)
    with get_settings(ctx).connect() as client:
        print_members(ctx, client.cluster.add(host, port, name=name, rest=rest, voter=voter))


@subcommand(app, "promote", "rocinante members promote node4")
def promote_member(ctx: typer.Context, node: NodeArgument) -> None:
    """Promote a learner that has caught up to a voter.

    First list it in `controllers` in the YAML of every voter, and reload them. A node that loses its data would
    otherwise not wait for it."""
    with get_settings(ctx).connect() as client:
        print_members(ctx, client.cluster.promote(find_member(client, node).id))


@subcommand(app, "remove", "rocinante members remove node4", "rocinante members remove 127.0.0.1:35004")
def remove_member(ctx: typer.Context, node: NodeArgument, yes: YesOption = False) -> None:
    """Remove a node from the cluster. On a terminal, the command prompts for confirmation."""
    with get_settings(ctx).connect() as client:
        member = find_member(client, node)
        confirm_action(f"this removes {member.name} ({member.endpoint}) from the cluster", yes=yes)
        print_members(ctx, client.cluster.remove(member.id))


@subcommand(app, "move", "rocinante members move node3 node3.example.net:7400", "rocinante members promote node3")
def move_member(
    ctx: typer.Context,
    node: NodeArgument,
    to: Annotated[str, argument("ADDRESS:PORT", "New gRPC endpoint. ADDRESS is an IP address or a host name.")],
    yes: YesOption = False,
) -> None:
    """Change the address of a node, for example to its host name. Move one node at a time.

    The node is removed and then added as a learner with the same name, and the command prints the steps to run on its
    host. Until the node rejoins, a majority of the remaining nodes must be available. On a terminal, the command
    prompts for confirmation."""
    # A node's ID is derived from its address, so a new address makes it a different member.
    host, port = parse_endpoint_argument(to)
    cli_settings = get_settings(ctx)
    with cli_settings.connect() as client:
        member = find_member(client, node)
        _check_move_is_safe(client, member, format_endpoint(host, port))
        confirm_action(f"this removes {member.name} ({member.endpoint}) until it rejoins as {to}", yes=yes)
        if member.leader:
            client.cluster.transfer(timeout_s=cli_settings.timeout_s)
        client.cluster.remove(member.id)
        try:
            membership = client.cluster.add(host, port, name=member.name, rest=member.rest)
        except RocinanteError as error:
            add_command = (
                f"rocinante members add {format_endpoint(host, port)} --name {member.name} --rest {member.rest}"
            )
            raise FailedPrecondition(
                f"{member.name} was removed but could not be added again: {error}. To add it, run: {add_command}"
            ) from None
        print_members(ctx, membership)
    if not cli_settings.is_json_or_yaml:
        print_lines(*format_move_instructions(member, host, port).split("\n"))


def format_move_instructions(member: Member, host: str, port: int) -> str:
    """Returns the steps that the operator must perform on a member's host to complete a change of its address."""
    config_line = f"address: {host}" + (f", port: {port}" if port != member.port else "")
    return _MOVE_INSTRUCTIONS.format(name=escape_unprintable(member.name), place=config_line)


def _check_move_is_safe(client: Client, member: Member, new_endpoint: str) -> None:
    """Raises FailedPrecondition if the member already has the address, or if changing it would lose quorum."""
    status = client.cluster.status()
    if member.endpoint == new_endpoint:
        raise FailedPrecondition(f"{member.name} already has the address {new_endpoint}")
    if member.learner:
        return
    other_voters = [
        peer_member
        for peer_member in client.cluster.members().members
        if not peer_member.learner and peer_member.id != member.id
    ]
    if not other_voters:
        raise FailedPrecondition(f"{member.name} is the only voter: add another node first, or restore a backup")
    reachable_ids = {status.id, *(peer.id for peer in status.peers if peer.connected)}
    unreachable = [peer_member.name for peer_member in other_voters if peer_member.id not in reachable_ids]
    if 2 * len(unreachable) >= len(other_voters):
        raise FailedPrecondition(
            f"the cluster would have no majority without {member.name} (unreachable: {', '.join(unreachable)})"
        )


def find_member(client: Client, node: str) -> Member:
    """Finds a member by name, endpoint or ID. Raises NotFound."""
    members = client.cluster.members().members
    try:
        node = format_endpoint(*split_endpoint(node))  # normalize to the form used in the member list
    except ValueError:
        pass  # not an endpoint, so a name or an ID
    for member in members:
        if node in (member.name, member.endpoint, format_id(member.id)):
            return member
    member_list = ", ".join(f"{member.name} ({member.endpoint})" for member in members)
    raise NotFound(f"member {node!r} not found; members: {member_list}")


def print_members(ctx: typer.Context, members: Members) -> None:
    document = {
        "members": [member_to_json(member) for member in members.members],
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
    notes = ["A membership change is in progress."] if members.joint else []
    print_result(ctx, document, OutputTable.from_items(members.members, columns, right_aligned=("REST",), notes=notes))


def parse_endpoint_argument(endpoint: str) -> tuple[str, int]:
    """Parses an ADDRESS:PORT argument into a normalized address and a port. Raises BadParameter."""
    try:
        address, port = split_endpoint(endpoint.strip())
        return normalize_address(address), port
    except ValueError as error:
        raise typer.BadParameter(str(error), param_hint="'ADDRESS:PORT'") from None


def member_to_json(member: Member) -> dict[str, Any]:
    return asdict(member) | {"id": format_id(member.id), "endpoint": member.endpoint}


leader_app = typer.Typer(cls=ClusterCliGroup, help="Show the leader or transfer leadership.")


@leader_app.callback(invoke_without_command=True)
def leader(ctx: typer.Context) -> None:
    """Show the leader or transfer leadership. The default subcommand is show."""
    if ctx.invoked_subcommand is None:
        show_leader(ctx)


@subcommand(leader_app, "show", "rocinante leader", "rocinante leader show -o json")
def show_leader(ctx: typer.Context) -> None:
    """Show the current leader. The exit status is 3 if no leader is known.

    JSON output: one member, as in `members list`."""
    with get_settings(ctx).connect() as client:
        leader_member = client.cluster.leader()
    if leader_member is None:
        raise Unavailable("no leader is known; run `rocinante status` for the cause")
    print_result(ctx, member_to_json(leader_member), f"{leader_member.name} ({leader_member.endpoint})")


@subcommand(leader_app, "transfer", "rocinante leader transfer", "rocinante leader transfer node2")
def transfer_leadership(
    ctx: typer.Context,
    to: Annotated[
        str | None,
        argument(
            "NODE", "Name, HOST:PORT or ID of the new leader (default: any voter).", autocompletion=_complete_members
        ),
    ] = None,
) -> None:
    """Transfer leadership to another node. The transfer is transparent to clients, and the command returns once that
    node is the leader.

    JSON output: `{leader, leader_endpoint}`."""
    cli_settings = get_settings(ctx)
    with cli_settings.connect() as client:
        target_id = find_member(client, to).id if to is not None else 0
        leader_id = client.cluster.transfer(target_id, timeout_s=cli_settings.timeout_s)
        new_leader = next((member for member in client.cluster.members().members if member.id == leader_id), None)
    print_result(
        ctx,
        {"leader": format_id(leader_id), "leader_endpoint": new_leader.endpoint if new_leader else None},
        f"{new_leader.name} ({new_leader.endpoint}) is now the leader"
        if new_leader
        else f"{format_id(leader_id)} is now the leader",
    )
