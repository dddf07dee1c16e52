"""Entry point of the `rocinante` command. It resolves the subcommand, imports only that module, and turns any failure
into a one-line error and an exit status.

The exit statuses are stable: 0 success, 1 failure, 2 usage error, 3 temporarily unavailable, 4 condition not met. A
node may exit with additional statuses (rocinante/errors.py). `SUBCOMMANDS` holds the location and the summary of each
subcommand, so `rocinante --help` imports none of them.

`--install-completion` and `--show-completion` accept a shell name. Typer's own options inspect the parent processes
instead, which fails in a service, container or script with no shell among its ancestors."""

import importlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import copy
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import typer
lazy import psutil
lazy from typer.completion import install_callback, show_callback

from rocinante import errors
from rocinante.cli import PROGRAM, RELOADABLE_COMMANDS, STARTS_WITH_SIGHUP_BLOCKED, unblock_sighup
from rocinante.cli.common import CliSettings, ClusterCliGroup, format_examples
from rocinante.cli.error_report import report_error
from rocinante.cli.help import CliCommand, option
from rocinante.cli.output import (
    OutputFormat,
    exit_on_broken_pipe,
    set_output_format,
    write_stdout,
)
from rocinante.gc_tuning import short_process
from rocinante.version import __version__

_HELP_FLAGS: Final = ["-h", "--help"]
_INSTALL_COMPLETION_FLAG: Final = "--install-completion"
_SHOW_COMPLETION_FLAG: Final = "--show-completion"
_SHELLS: Final = ("bash", "zsh", "fish", "pwsh", "powershell")


class Subcommand(NamedTuple):
    """The help summary, help section and import location of a top-level subcommand."""

    help: str
    panel: str
    location: str = ""
    """Location of the Typer app as MODULE:APP within this package. If empty, it is `app` in the module named after the
    subcommand."""


_CLUSTER_SECTION: Final = "Cluster commands"
_NODE_SECTION: Final = "Node commands"
_OTHER_SECTION: Final = "Other commands"

SUBCOMMANDS: Final[dict[str, Subcommand]] = {
    "node": Subcommand("Run a cluster node.", _NODE_SECTION),
    "dev": Subcommand("Run a local development cluster in one terminal.", _NODE_SECTION),
    "pod": Subcommand("Run a node as a pod of a Kubernetes StatefulSet.", _NODE_SECTION),
    "config": Subcommand("Validate a cluster configuration file.", _NODE_SECTION, "node:config_app"),
    "secret": Subcommand("Create the cluster secret, and print its token or CA.", _NODE_SECTION),
    "access": Subcommand("Generate access tokens and validate the access file.", _NODE_SECTION),
    "status": Subcommand("Show cluster health and the status of each node.", _CLUSTER_SECTION),
    "events": Subcommand("Show cluster events: elections, restarts, alarms.", _CLUSTER_SECTION, "status:app"),
    "top": Subcommand("Show a live view of the load on all nodes.", _CLUSTER_SECTION, "status:app"),
    "members": Subcommand("List, add, promote, move and remove nodes.", _CLUSTER_SECTION),
    "leader": Subcommand("Show the leader or transfer leadership.", _CLUSTER_SECTION, "members:leader_app"),
    "time": Subcommand("Show or correct the cluster time.", _CLUSTER_SECTION, "cluster_time:app"),
    "upgrade": Subcommand("Finalize a held upgrade.", _CLUSTER_SECTION, "upgrade:app"),
    "kv": Subcommand("Put, get, delete, list and watch keys.", _CLUSTER_SECTION),
    "flow": Subcommand("Put, get, list, watch, rank and delete flows.", _CLUSTER_SECTION, "flow.commands:app"),
    "backend": Subcommand("List, drain, disable and enable backends.", _CLUSTER_SECTION),
    "failover": Subcommand("Check a failover; evacuate, return or drill a host or datacenter.", _CLUSTER_SECTION),
    "stick": Subcommand("List, get, put, watch and clear HAProxy stick tables.", _CLUSTER_SECTION, "stick_table:app"),
    "limit": Subcommand("Show rate-limited clients and reset their counters.", _CLUSTER_SECTION, "rate_limit:app"),
    "link": Subcommand("Show and manage links to other datacenters.", _CLUSTER_SECTION, "datacenter_link:app"),
    "snapshot": Subcommand("Save and restore snapshots of the cluster state.", _CLUSTER_SECTION),
    "log": Subcommand("Show the last entries of a node's Raft log.", _CLUSTER_SECTION, "status:app"),
    "agent": Subcommand(
        "Run an agent that shares this host's flows or stick tables.", _OTHER_SECTION, "agent.commands:app"
    ),
    "proxy": Subcommand("Configure and check nginx, Caddy, Envoy or HAProxy for sessions.", _OTHER_SECTION),
    "bench": Subcommand("Benchmark a cluster.", _OTHER_SECTION),
    "certificate": Subcommand("Create TLS certificates.", _OTHER_SECTION, "access:certificate_app"),
    "version": Subcommand("Show the version.", _OTHER_SECTION, "node:app"),
}


_NESTED_COMMAND_GROUPS: Final = {
    **dict.fromkeys(("get", "list"), "kv flow stick"),
    **dict.fromkeys(("put", "set", "del", "delete", "watch"), "kv flow"),
}
"""Maps commands that are top-level in other tools to the groups that provide them here, for suggestions."""
_COMMAND_SUGGESTIONS: Final = {
    "endpoint": "status",
    "health": "status",
    "member": "members",
    "monitor": "events",
    "info": "status",
}
"""Maps command names from other tools to the equivalent subcommand, for suggestions."""


_WEB_VIEW_COMMANDS: Final = {
    "backends": ("backend list", "flow count"),
    "services": ("flow count --by destination",),
    "clients": ("flow count --by source",),
    **dict.fromkeys(("find", "search"), ("flow list ADDRESS", "stick get ADDRESS")),
}
"""Maps web UI views to the commands that show the same data, for suggestions."""


def load_subcommand(name: str, next_argument: str = "") -> Any:
    """Imports a subcommand's module and returns its Typer command. If `next_argument` selects a command of that group,
    the group has only this one, because building each takes time. Raises ImportError if the module or one of its
    dependencies is missing."""
    if STARTS_WITH_SIGHUP_BLOCKED and name not in RELOADABLE_COMMANDS:
        unblock_sighup()
    module, _, attribute = (SUBCOMMANDS[name].location or f"{name}:app").partition(":")
    app = copy(getattr(importlib.import_module(f"rocinante.cli.{module}"), attribute))
    commands = {command.name: command for command in app.registered_commands}
    if selected := commands.get(name) or commands.get(next_argument):
        app.registered_commands = [selected]
    group = typer.main.get_group(app)
    group.name = name
    return group.commands.get(name, group)  # an app with a command of that name is only its container


class LazyRootGroup(ClusterCliGroup):
    """The root command group. It imports subcommands on demand and lists them from `SUBCOMMANDS` for help and
    completion."""

    _is_listing = False
    _next_argument = ""
    """The argument after the name of the subcommand."""

    @contextmanager
    def _command_listing_mode(self) -> Iterator[None]:
        """Marks the group as listing its subcommands for help or shell completion, for the duration of the context."""
        self._is_listing = True
        try:
            yield
        finally:
            self._is_listing = False

    def list_commands(self, _ctx: Any) -> list[str]:
        return list(SUBCOMMANDS)

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        self._next_argument = args[1] if len(args) > 1 else ""
        return super().resolve_command(ctx, args)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        entry = SUBCOMMANDS.get(cmd_name)
        if entry is None:
            return None
        if self._is_listing:
            return CliCommand(cmd_name, help=entry.help, rich_help_panel=entry.panel)
        if cmd_name not in self.commands:
            try:
                self.commands[cmd_name] = load_subcommand(cmd_name, self._next_argument)
            except ModuleNotFoundError as error:
                ctx.fail(f"'{cmd_name}' requires the Python module {error.name}, which is not installed")
        return self.commands[cmd_name]

    def suggest_command(self, ctx: Any, name: str) -> str:
        if suggestions := _WEB_VIEW_COMMANDS.get(name) or [
            f"{group} {name}" for group in _NESTED_COMMAND_GROUPS.get(name, "").split()
        ]:
            return f", did you mean {' or '.join(f'`{PROGRAM} {command}`' for command in suggestions)}?"
        return super().suggest_command(ctx, _COMMAND_SUGGESTIONS.get(name, name))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        with self._command_listing_mode():
            super().format_help(ctx, formatter)

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        with self._command_listing_mode():
            return super().shell_complete(ctx, incomplete)


app = typer.Typer(
    cls=LazyRootGroup,
    name=PROGRAM,
    help="Raft-replicated TCP/UDP flow state and keys, shared between load balancers, firewalls and datacenters.",
    context_settings={"help_option_names": _HELP_FLAGS},
    pretty_exceptions_enable=False,
    epilog=format_examples(
        "rocinante dev",
        "rocinante -c 127.0.0.1:35001 status",
        "rocinante kv put greeting hello",
        "rocinante flow list --state ESTABLISHED -o json",
    ),
)


def _show_version(value: bool) -> None:
    if value:
        write_stdout(f"{PROGRAM} {__version__}\n")
        raise typer.Exit(errors.EXIT_OK)


@app.callback()
def root(
    ctx: typer.Context,
    version: Annotated[  # noqa: ARG001  # handled by its callback
        bool, option("--version", "Show the version and exit.", callback=_show_version, is_eager=True)
    ] = False,
) -> None:
    """Initializes the root command's context with a `CliSettings` object, in which the global options store their
    values."""
    if not isinstance(ctx.obj, CliSettings):
        ctx.obj = CliSettings()


def handle_completion_flags(command: Any, arguments: Sequence[str]) -> None:
    """Handles a leading --install-completion or --show-completion and then raises SystemExit. Raises BadParameter for
    an unknown shell."""
    option, equals, shell = arguments[0].partition("=") if arguments else ("", "", "")
    if option not in (_INSTALL_COMPLETION_FLAG, _SHOW_COMPLETION_FLAG):
        return
    shell_args = [shell] if equals else arguments[1:2]
    shell = shell_args[0] if shell_args else _detect_shell()
    if shell not in _SHELLS:
        problem = f"{shell!r} is not one of" if shell_args else "cannot detect the shell; specify one of"
        raise typer.BadParameter(f"{problem} {', '.join(_SHELLS)}", param_hint=f"'{option}'")
    parameter = next(param for param in command.params if option in param.opts)
    with typer.Context(command, info_name=PROGRAM) as ctx:
        (show_callback if option == _SHOW_COMPLETION_FLAG else install_callback)(ctx, parameter, shell)


def _detect_shell() -> str:
    """Returns the name of the nearest ancestor process that is a shell, falling back to $SHELL, or "" if neither is
    known."""
    with suppress(psutil.Error):
        for parent in psutil.Process().parents():
            if (name := parent.name()) in _SHELLS:
                return str(name)
    return Path(os.environ.get("SHELL", "")).name


def run(args: Sequence[str] | None = None) -> int:
    """Runs one command line and returns the exit status. Only exceptions that terminate the process propagate."""
    arguments = list(sys.argv[1:] if args is None else args)
    set_output_format(OutputFormat.TABLE)
    # Only the root command has the options for completion, which are slow to build.
    runs_subcommand = not SUBCOMMANDS.keys().isdisjoint(arguments) and arguments[0] not in _HELP_FLAGS
    command = typer.main.get_group(app) if runs_subcommand else typer.main.get_command(app)
    try:
        handle_completion_flags(command, arguments)
        result = command.main(arguments or ["--help"], prog_name=PROGRAM, standalone_mode=False)
        sys.stdout.flush()
    except SystemExit as system_exit:
        if isinstance(system_exit.__context__, BrokenPipeError):  # raised by rich while printing the help
            return errors.EXIT_OK
        return (
            system_exit.code
            if isinstance(system_exit.code, int)
            else errors.EXIT_FAILED
            if system_exit.code
            else errors.EXIT_OK
        )
    except BrokenPipeError:
        return _handle_broken_pipe()
    # top-level handler: the user gets a one-line error instead of a traceback.
    except Exception as error:  # noqa: BLE001
        return report_error(error)
    if not arguments:
        return errors.EXIT_USAGE
    return result if isinstance(result, int) else errors.EXIT_OK


def _handle_broken_pipe() -> int:
    try:
        exit_on_broken_pipe()
    except typer.Exit:
        return errors.EXIT_OK


def _reopen_closed_streams() -> None:
    """Opens /dev/null for each standard stream that the shell closed (`>&-`), which Python sets to None."""
    if sys.stdin is None:
        sys.stdin = Path(os.devnull).open(encoding="utf-8")  # noqa: SIM115  # stays open until the process exits
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open("w", encoding="utf-8"))  # noqa: SIM115


def main() -> None:
    """Runs the CLI and exits with its status. A second Ctrl-C during shutdown terminates the process immediately."""
    _reopen_closed_streams()
    # The gRPC core logs to stderr in its own format, but commands and nodes report problems themselves. This variable
    # must be set before gRPC is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    # Nothing uses linear algebra, but numpy would start a thread per core for it, which delays each start.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        with short_process():
            status = run()
    except KeyboardInterrupt:
        status = 128 + signal.SIGINT
    raise SystemExit(status)


if __name__ == "__main__":
    main()
