"""Options shared by the agent commands, and the subcommands that query the local agent through its control socket."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from rocinante.agents.control_client import ask, socket_of
from rocinante.agents.errors import AgentError
from rocinante.cli.common import ClusterGroup, OutputCommand, answer, verb
from rocinante.cli.help import option
from rocinante.cli.output import complain, say
from rocinante.errors import EXIT_UNAVAILABLE

_ASK_S: Final = 10.0
_POLL_S: Final = 0.1

ControlSocket = Annotated[
    Path | None,
    option(
        "--control PATH",
        "Path of the agent's control socket (default: /run/rocinante-AGENT/control).",
    ),
]
Metrics = Annotated[
    str, option("--metrics IP:PORT", "Address on which to serve /metrics for Prometheus (default: none).")
]
Quiet = Annotated[bool, option("--quiet -q", "Do not print statistics while running.")]
Patience = Annotated[float, option("--wait SECONDS", "Maximum time to wait for the agent to become ready.", min=0.0)]


class AgentGroup(ClusterGroup):
    """The command group of one agent. An option that both the agent and a subcommand accept may also precede the
    subcommand."""

    def invoke(self, ctx: Any) -> Any:
        given = {name: ctx.params[name] for name in ctx.params if _is_given(ctx, name)}
        ctx.default_map = dict.fromkeys(self.commands, given)
        return super().invoke(ctx)


def _is_given(ctx: Any, name: str) -> bool:
    source = ctx.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def end_of(kind: str, error: AgentError) -> typer.Exit:
    """Prints an agent error and returns the `typer.Exit` that the caller raises to end the command."""
    complain(f"agent {kind}: {error}")
    return typer.Exit(error.status)


def asked(kind: str, method: str, what: str, control: Path | None, timeout_s: float = _ASK_S) -> tuple[int, Any]:
    """Sends a request to the running agent and returns the HTTP status and the response body. Raises typer.Exit if no
    agent is running."""
    try:
        return ask(control or socket_of(kind), method, what, timeout_s)
    except AgentError as error:
        raise end_of(kind, error) from None


def usual_socket(kind: str) -> Path | None:
    """Returns the default control socket path for an agent, or None with a warning if this user cannot create it."""
    socket = socket_of(kind)
    directory = next(each for each in socket.parents if each.exists())
    if os.access(directory, os.W_OK):
        return socket
    complain(f"agent {kind}: no permission to create {socket}; set --control to a writable path so that `status` can reach this agent")
    return None


def add_questions(app: typer.Typer, kind: str) -> None:
    """Adds the `ready` and `status` subcommands to an agent's command group."""
    command = f"rocinante agent {kind}"

    @verb(app, "ready", f"{command} ready", f"{command} ready --wait 15", cls=OutputCommand)
    def ready(control: ControlSocket = None, wait: Patience = 0.0) -> None:
        """Check whether the local agent is ready. Exit with status 0 if it is, or print the reason and exit with status
        3."""
        until_s = time.monotonic() + wait
        while why := _not_ready(kind, control):
            if time.monotonic() >= until_s:
                complain(f"agent {kind}: {why}")
                raise typer.Exit(EXIT_UNAVAILABLE)
            time.sleep(min(_POLL_S, max(until_s - time.monotonic(), 0.0)))
        say("ready")

    @verb(app, "status", f"{command} status -o json", cls=OutputCommand)
    def status(ctx: typer.Context, control: ControlSocket = None) -> None:
        """Show the status of the local agent."""
        _, figures = asked(kind, "GET", "/status", control)
        lines = (
            f"{name.replace('_', ' '):<14} {', '.join(value) if isinstance(value, list) else value}"
            for name, value in figures.items()
        )
        answer(ctx, figures, lines)


def _not_ready(kind: str, control: Path | None) -> str:
    """Returns the reason why the agent is not ready, or "" if it is ready."""
    try:
        status, text = ask(control or socket_of(kind), "GET", "/ready", _ASK_S)
    except AgentError as error:
        return str(error)
    return "" if status == 200 else f"not ready: {str(text).strip()}"
