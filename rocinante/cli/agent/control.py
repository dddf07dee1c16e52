"""The parts that the agents' commands share: their options, and the verbs that ask the agent of this host."""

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
        "The socket by which the other commands reach the agent (default: /run/rocinante-AGENT/control).",
    ),
]
Metrics = Annotated[
    str, option("--metrics IP:PORT", "The address at which the agent serves /metrics for Prometheus (default: none).")
]
Quiet = Annotated[bool, option("--quiet -q", "Print no statistics while it runs.")]
Patience = Annotated[float, option("--wait SECONDS", "Wait until the agent is ready, for this time at most.", min=0.0)]


class AgentGroup(ClusterGroup):
    """The commands of one agent. An option that the agent and one of its verbs have may also stand before the verb."""

    def invoke(self, ctx: Any) -> Any:
        given = {name: ctx.params[name] for name in ctx.params if _is_given(ctx, name)}
        ctx.default_map = dict.fromkeys(self.commands, given)
        return super().invoke(ctx)


def _is_given(ctx: Any, name: str) -> bool:
    source = ctx.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def end_of(kind: str, error: AgentError) -> typer.Exit:
    """Prints why the agent cannot go on, or does not answer. The caller raises the result, which ends the command."""
    complain(f"agent {kind}: {error}")
    return typer.Exit(error.status)


def asked(kind: str, method: str, what: str, control: Path | None, timeout_s: float = _ASK_S) -> tuple[int, Any]:
    """The answer of the running agent, as `ask` returns it. Raises typer.Exit when none runs."""
    try:
        return ask(control or socket_of(kind), method, what, timeout_s)
    except AgentError as error:
        raise end_of(kind, error) from None


def usual_socket(kind: str) -> Path | None:
    """The control socket of an agent without --control: the default one, where this user may create it."""
    socket = socket_of(kind)
    directory = next(each for each in socket.parents if each.exists())
    if os.access(directory, os.W_OK):
        return socket
    complain(f"agent {kind}: may not write {socket}, so `status` finds this agent only with another --control")
    return None


def add_questions(app: typer.Typer, kind: str) -> None:
    """Adds the verbs `ready` and `status` to the commands of an agent."""
    command = f"rocinante agent {kind}"

    @verb(app, "ready", f"{command} ready", f"{command} ready --wait 15", cls=OutputCommand)
    def ready(control: ControlSocket = None, wait: Patience = 0.0) -> None:
        """Check whether the agent on this host is ready: exit status 0, or 3 and the reason."""
        until_s = time.monotonic() + wait
        while why := _not_ready(kind, control):
            if time.monotonic() >= until_s:
                complain(f"agent {kind}: {why}")
                raise typer.Exit(EXIT_UNAVAILABLE)
            time.sleep(min(_POLL_S, max(until_s - time.monotonic(), 0.0)))
        say("ready")

    @verb(app, "status", f"{command} status -o json", cls=OutputCommand)
    def status(ctx: typer.Context, control: ControlSocket = None) -> None:
        """Show the state of the agent on this host."""
        _, figures = asked(kind, "GET", "/status", control)
        lines = (
            f"{name.replace('_', ' '):<14} {', '.join(value) if isinstance(value, list) else value}"
            for name, value in figures.items()
        )
        answer(ctx, figures, lines)


def _not_ready(kind: str, control: Path | None) -> str:
    """The reason, or "" when it is ready."""
    try:
        status, text = ask(control or socket_of(kind), "GET", "/ready", _ASK_S)
    except AgentError as error:
        return str(error)
    return "" if status == 200 else f"not ready: {str(text).strip()}"
