"""Options shared by the agent commands, and the subcommands that query the local agent through its control socket."""

import os
import time
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from rocinante.agents.control_client import default_socket_path, send_control_request
from rocinante.agents.errors import AgentError
from rocinante.cli.common import ClusterCliGroup, OfflineCliCommand, print_result, subcommand
from rocinante.cli.help import option
from rocinante.cli.output import print_error, print_failure, print_lines
from rocinante.errors import EXIT_UNAVAILABLE

_REQUEST_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.1

ControlSocketOption = Annotated[
    Path | None,
    option(
        "--control PATH",
        "Path of the agent's control socket (default: /run/rocinante-AGENT/control).",
    ),
]
MetricsOption = Annotated[
    str, option("--metrics IP:PORT", "Address on which to serve /metrics for Prometheus (default: none).")
]
QuietOption = Annotated[bool, option("--quiet -q", "Do not print statistics while running.")]
WaitOption = Annotated[float, option("--wait SECONDS", "Maximum time to wait for the agent to become ready.", min=0.0)]


class AgentCommandGroup(ClusterCliGroup):
    """The command group of one agent. An option that both the agent and a subcommand accept may also precede the
    subcommand."""

    def invoke(self, ctx: Any) -> Any:
        explicit_options = {name: ctx.params[name] for name in ctx.params if _is_set_on_command_line(ctx, name)}
        ctx.default_map = dict.fromkeys(self.commands, explicit_options)
        return super().invoke(ctx)


def _is_set_on_command_line(ctx: Any, name: str) -> bool:
    source = ctx.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def report_agent_error(kind: str, error: AgentError) -> typer.Exit:
    """Prints an agent error and returns the `typer.Exit` that the caller raises to end the command."""
    print_failure(f"agent {kind}: {error}")
    return typer.Exit(error.status)


def call_agent(
    kind: str, method: str, path: str, control: Path | None, timeout_s: float = _REQUEST_TIMEOUT_S
) -> tuple[int, Any]:
    """Sends a request to the running agent and returns the HTTP status and the response body. Raises typer.Exit if no
    agent is running."""
    try:
        return send_control_request(control or default_socket_path(kind), method, path, timeout_s)
    except AgentError as error:
        raise report_agent_error(kind, error) from None


def default_control_socket(kind: str) -> Path | None:
    """Returns the default control socket path for an agent, or None with a warning if this user cannot create it."""
    socket = default_socket_path(kind)
    directory = next(parent for parent in socket.parents if parent.exists())
    if os.access(directory, os.W_OK):
        return socket
    print_error(
        f"agent {kind}: no permission to create {socket}; set --control to a writable path so that `status` "
        "can reach this agent"
    )
    return None


def add_status_commands(app: typer.Typer, kind: str) -> None:
    """Adds the `ready` and `status` subcommands to an agent's command group."""
    command = f"rocinante agent {kind}"

    @subcommand(app, "ready", f"{command} ready", f"{command} ready --wait 15", cls=OfflineCliCommand)
    def check_ready(control: ControlSocketOption = None, wait: WaitOption = 0.0) -> None:
        """Check whether the local agent is ready. Exit with status 0 if it is, or print the reason and exit with status
        3."""
        deadline_s = time.monotonic() + wait
        while reason := _get_not_ready_reason(kind, control):
            if time.monotonic() >= deadline_s:
                print_error(f"agent {kind}: {reason}")
                raise typer.Exit(EXIT_UNAVAILABLE)
            time.sleep(min(_POLL_INTERVAL_S, max(deadline_s - time.monotonic(), 0.0)))
        print_lines("ready")

    @subcommand(app, "status", f"{command} status -o json", cls=OfflineCliCommand)
    def show_status(ctx: typer.Context, control: ControlSocketOption = None) -> None:
        """Show the status of the local agent."""
        _, stats = call_agent(kind, "GET", "/status", control)
        lines = (
            f"{name.replace('_', ' '):<14} {', '.join(value) if isinstance(value, list) else value}"
            for name, value in _flatten_status(stats).items()
        )
        print_result(ctx, stats, lines)


def _flatten_status(stats: dict[str, Any]) -> dict[str, Any]:
    """Gives each field of the agent's balancer a line of its own."""
    own = {name: value for name, value in stats.items() if name != "balancer"}
    return own | {f"balancer_{name}": value for name, value in stats.get("balancer", {}).items()}


def _get_not_ready_reason(kind: str, control: Path | None) -> str:
    """Returns the reason why the agent is not ready, or "" if it is ready."""
    try:
        status, text = send_control_request(control or default_socket_path(kind), "GET", "/ready", _REQUEST_TIMEOUT_S)
    except AgentError as error:
        return str(error)
    return "" if status == 200 else f"not ready: {str(text).strip()}"


LastValidOption = Annotated[
    bool,
    option(
        "--use-last-valid",
        "If the file of services or limits is invalid, start with the last accepted one, and report the error. The "
        "copy is in the state directory.",
    ),
]


def require_state_directory(directory: Path | None, *, uses_last_valid: bool) -> None:
    if uses_last_valid and directory is None:
        raise typer.BadParameter("--use-last-valid requires a state directory, such as $STATE_DIRECTORY")
