"""Entry point of the `rocinante` command. It resolves the subcommand, imports only that module, and turns any failure
into a one-line error and an exit status.

The exit statuses are stable: 0 success, 1 failure, 2 usage error, 3 temporarily unavailable, 4 condition not met. A
node may exit with additional statuses (rocinante/errors.py). `SUBCOMMANDS` holds the location and the summary of each
subcommand, so `rocinante --help` imports none of them.

`--install-completion` and `--show-completion` accept a shell name. Typer's own options inspect the parent processes
instead, which fails in a service, container or script with no shell among its ancestors."""

from __future__ import annotations

import importlib
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from difflib import SequenceMatcher
from pathlib import Path
from typing import Annotated, Any, Final, NamedTuple

import typer
from typer.core import TyperGroup

from rocinante import errors
from rocinante.cli import RELOADING, let_hangup_in
from rocinante.cli.common import ClusterGroup, Settings, examples, exit_status, hint
from rocinante.cli.help import COMMON, Command, option
from rocinante.cli.output import Output, complain, reader_gone, write, write_documents_as
from rocinante.version import __version__

PROGRAM: Final = "rocinante"
_HELP: Final = ["-h", "--help"]
_INSTALL: Final = "--install-completion"
_SHOW: Final = "--show-completion"
_SHELLS: Final = ("bash", "zsh", "fish", "pwsh", "powershell")


class Verb(NamedTuple):
    """The help summary, help section and import location of a top-level subcommand."""
    help: str
    panel: str
    place: str = ""
    """Location of the Typer app as MODULE:APP within this package. If empty, it is `app` in the module named after the
    subcommand."""


_USE: Final = "Cluster commands"
_RUN: Final = "Node commands"
_MORE: Final = "Other commands"

VERBS: Final[dict[str, Verb]] = {
    "node": Verb("Run a cluster node.", _RUN),
    "dev": Verb("Run a local development cluster in one terminal.", _RUN),
    "pod": Verb("Run a node as a pod of a Kubernetes StatefulSet.", _RUN),
    "config": Verb("Validate a cluster configuration file.", _RUN, "node:config_app"),
    "access": Verb("Generate access tokens and validate the access file.", _RUN),
    "status": Verb("Show cluster health and the status of each node.", _USE),
    "events": Verb("Show cluster events: elections, restarts, alarms.", _USE, "status:app"),
    "top": Verb("Show a live view of the load on all nodes.", _USE, "status:app"),
    "members": Verb("List, add, promote, move and remove nodes.", _USE),
    "leader": Verb("Show the leader or transfer leadership.", _USE, "members:leader_app"),
    "time": Verb("Show or correct the cluster time.", _USE, "cluster_time:app"),
    "kv": Verb("Put, get, delete, list and watch keys.", _USE),
    "flow": Verb("Put, get, list, watch, rank and delete flows.", _USE, "flow.commands:app"),
    "stick": Verb("List, get, put, watch and clear HAProxy stick tables.", _USE),
    "limit": Verb("Show rate-limited clients and reset their counters.", _USE),
    "link": Verb("Show and manage links to other datacenters.", _USE),
    "snapshot": Verb("Save and restore snapshots of the cluster state.", _USE),
    "log": Verb("Show the last entries of a node's Raft log.", _USE, "status:app"),
    "agent": Verb("Run an agent that shares this host's flows or stick tables.", _MORE, "agent.commands:app"),
    "bench": Verb("Benchmark a cluster.", _MORE),
    "certificate": Verb("Create TLS certificates.", _MORE, "access:certificate_app"),
    "version": Verb("Show the version.", _MORE, "node:app"),
}


_BELOW: Final = {
    **dict.fromkeys(("get", "list"), "kv flow stick"),
    **dict.fromkeys(("put", "set", "del", "delete", "watch"), "kv flow"),
}
"""Maps commands that are top-level in other tools to the groups that provide them here, for suggestions."""
_ELSEWHERE: Final = {
    "endpoint": "status",
    "health": "status",
    "member": "members",
    "monitor": "events",
    "info": "status",
}
"""Maps command names from other tools to the equivalent subcommand, for suggestions."""


_VIEWS: Final = {
    "backends": ("flow count",),
    "services": ("flow count --by destination",),
    "clients": ("flow count --by source",),
    **dict.fromkeys(("find", "search"), ("flow list ADDRESS", "stick get ADDRESS")),
}
"""Maps web UI views to the commands that show the same data, for suggestions."""
_OPTIONS: Final = {"--max": "--limit", "--host": "--cluster"}
"""Maps commonly guessed option names to the actual options, for suggestions."""
_OWN_SIMILARITY: Final = 0.6
_TYPO_SIMILARITY: Final = 0.8
"""Minimum similarity for suggesting one of the command's own options, or a global option, in place of an unknown
one."""
_FREE_TEXT: Final = frozenset({"KEY", "VALUE", "PREFIX"})
"""Arguments whose values may start with a dash."""


def load_verb(name: str) -> Any:
    """Imports a subcommand's module and returns its Typer command. Raises ImportError if the module or one of its
    dependencies is missing."""
    if name not in RELOADING:
        let_hangup_in()
    module, _, attribute = (VERBS[name].place or f"{name}:app").partition(":")
    app = getattr(importlib.import_module(f"rocinante.cli.{module}"), attribute)
    command = typer.main.get_command(app)
    command.params = [each for each in command.params if not {_INSTALL, _SHOW} & set(each.opts)]  # root command only
    if isinstance(command, TyperGroup) and name in command.commands:
        command = command.commands[name]  # the app is only a container, not a command group
    command.name = name
    return command


class Verbs(ClusterGroup):
    """The root command group. It imports subcommands on demand and lists them from `SUBCOMMANDS` for help and
    completion."""

    _listing = False

    @contextmanager
    def _list_only(self) -> Iterator[None]:
        self._listing = True
        try:
            yield
        finally:
            self._listing = False

    def list_commands(self, _ctx: Any) -> list[str]:
        return list(VERBS)

    def get_command(self, ctx: Any, cmd_name: str) -> Any:
        verb = VERBS.get(cmd_name)
        if verb is None:
            return None
        if self._listing:
            return Command(cmd_name, help=verb.help, rich_help_panel=verb.panel)
        if cmd_name not in self.commands:
            try:
                self.commands[cmd_name] = load_verb(cmd_name)
            except ModuleNotFoundError as error:
                ctx.fail(f"'{cmd_name}' requires the Python module {error.name}, which is not installed")
        return self.commands[cmd_name]

    def instead_of(self, ctx: Any, name: str) -> str:
        if found := _VIEWS.get(name) or [f"{verb} {name}" for verb in _BELOW.get(name, "").split()]:
            return f", did you mean {' or '.join(f'`{PROGRAM} {command}`' for command in found)}?"
        return super().instead_of(ctx, _ELSEWHERE.get(name, name))

    def format_help(self, ctx: Any, formatter: Any) -> None:
        with self._list_only():
            super().format_help(ctx, formatter)

    def shell_complete(self, ctx: Any, incomplete: str) -> list[Any]:
        with self._list_only():
            return super().shell_complete(ctx, incomplete)


app = typer.Typer(
    cls=Verbs,
    name=PROGRAM,
    help="Raft-replicated TCP/UDP flow state and keys, shared between load balancers, firewalls and datacenters.",
    context_settings={"help_option_names": _HELP},
    pretty_exceptions_enable=False,
    epilog=examples(
        "rocinante dev",
        "rocinante -c 127.0.0.1:35001 status",
        "rocinante kv put greeting hello",
        "rocinante flow list --state ESTABLISHED -o json",
    ),
)


def _show_version(value: bool) -> None:
    if value:
        write(f"{PROGRAM} {__version__}\n")
        raise typer.Exit(errors.EXIT_OK)


@app.callback()
def root(
    ctx: typer.Context,
    version: Annotated[  # noqa: ARG001  # handled by its callback
        bool, option("--version", "Show the version and exit.", callback=_show_version, is_eager=True)
    ] = False,
) -> None:
    """Ensures that the context has a `CliSettings` object. The callbacks of the global options store their values in
    it."""
    if not isinstance(ctx.obj, Settings):
        ctx.obj = Settings()


def named_completion(command: Any, arguments: Sequence[str]) -> None:
    """Handles a leading --install-completion or --show-completion and then raises SystemExit. Raises BadParameter for
    an unknown shell."""
    option, equals, shell = arguments[0].partition("=") if arguments else ("", "", "")
    if option not in (_INSTALL, _SHOW):
        return
    words = [shell] if equals else arguments[1:2]
    shell = words[0] if words else _own_shell()
    if shell not in _SHELLS:
        said = f"{shell!r} is not one of" if words else "cannot detect the shell; specify one of"
        raise typer.BadParameter(f"{said} {', '.join(_SHELLS)}", param_hint=f"'{option}'")
    from typer.completion import install_callback, show_callback

    parameter = next(each for each in command.params if option in each.opts)
    with typer.Context(command, info_name=PROGRAM) as ctx:
        (show_callback if option == _SHOW else install_callback)(ctx, parameter, shell)


def _own_shell() -> str:
    """Returns the name of the nearest ancestor process that is a shell, falling back to $SHELL, or "" if neither is
    known."""
    import psutil

    with suppress(psutil.Error):
        for parent in psutil.Process().parents():
            if (name := parent.name()) in _SHELLS:
                return str(name)
    return Path(os.environ.get("SHELL", "")).name


def run(args: Sequence[str] | None = None) -> int:
    """Runs one command line and returns the exit status. Only exceptions that terminate the process propagate."""
    arguments = list(sys.argv[1:] if args is None else args)
    write_documents_as(Output.TABLE)
    command = typer.main.get_command(app)
    try:
        named_completion(command, arguments)
        result = command.main(arguments or ["--help"], prog_name=PROGRAM, standalone_mode=False)
        sys.stdout.flush()
    except SystemExit as ended:
        if isinstance(ended.__context__, BrokenPipeError):  # raised by rich while printing the help
            return errors.EXIT_OK
        return ended.code if isinstance(ended.code, int) else errors.EXIT_FAILED if ended.code else errors.EXIT_OK
    except BrokenPipeError:
        return _quiet_end()
    except Exception as error:  # noqa: BLE001  # top-level handler: the user gets a one-line error instead of a traceback
        return _failed(error)
    if not arguments:
        return errors.EXIT_USAGE
    return result if isinstance(result, int) else errors.EXIT_OK


def _quiet_end() -> int:
    try:
        reader_gone()
    except typer.Exit:
        return errors.EXIT_OK


def _failed(error: Exception) -> int:
    """Prints an error as one line on standard error (one line per problem for a ConfigError) and returns the exit
    status."""
    if isinstance(error, typer.TyperException):
        return _wrong_use(error)
    if isinstance(error, errors.RocinanteError):
        advice = hint(error)
        complain(f"{error.message.rstrip('.')}" + (f"; {advice}" if advice else ""))
        return exit_status(error)
    if isinstance(error, errors.ConfigError):
        for problem in error.problems:
            complain(problem)
        return errors.EXIT_USAGE
    if isinstance(error, errors.StorageError | errors.DataDirectoryError):
        complain(str(error))
        if isinstance(error, errors.StorageError):
            return errors.EXIT_STORAGE
        return errors.EXIT_TEMPORARY if isinstance(error, errors.DirectoryUnavailableError) else errors.EXIT_DATA
    if isinstance(error, OSError):
        where = f"{error.filename}: " if error.filename else ""
        complain(f"{where}{error.strerror or error}")
        return errors.EXIT_FAILED
    if isinstance(error, typer.Abort):
        complain("aborted")
        return errors.EXIT_FAILED
    complain(f"internal error, please report it: {type(error).__name__}: {error}")
    return errors.EXIT_FAILED


def _wrong_use(error: Any) -> int:
    ctx = getattr(error, "ctx", None)
    path = ctx.command_path if ctx is not None else PROGRAM
    verb = path.removeprefix(PROGRAM).strip()
    if type(error).__name__ == "NoArgsIsHelpError":
        write(f"{error.message}\n")
        error.message = ""
    if getattr(getattr(error, "param", None), "param_type_name", "") == "option" and not error.param_hint:
        error.param_hint = f"'{error.param.opts[0]}'"  # omit the legacy aliases
    message = error.format_message().rstrip(".").replace("Value error, ", "") or "missing command"
    if name := getattr(error, "option_name", "") if hasattr(error, "possibilities") else "":
        message = f"unknown option {name!r}{_similar_option(name, ctx.command.params if ctx is not None else ())}"
    message = message[:1].lower() + message[1:]
    complain(f"{verb + ': ' if verb else ''}{message}{_dashes(error, path)}; see `{path} --help`")
    return int(error.exit_code)


def _similar_option(name: str, parameters: Sequence[Any]) -> str:
    """Returns a "did you mean" suffix for an unknown option, or "". Leading dashes are ignored, because all options
    share them."""
    typed, best, suggestion = _OPTIONS.get(name, name).lstrip("-"), 0.0, ""
    for parameter in parameters:
        least = _TYPO_SIMILARITY if getattr(parameter, "rich_help_panel", "") == COMMON else _OWN_SIMILARITY
        for known in (each for each in parameter.opts if each.startswith("--")):
            similarity = SequenceMatcher(None, typed, known.lstrip("-")).ratio()
            if similarity >= least and similarity > best:
                best, suggestion = similarity, f", did you mean {known!r}?"
    return suggestion


def _dashes(error: Any, path: str) -> str:
    """Returns a hint on how to pass a key or value that looks like an option, or "" if it does not apply."""
    ctx = getattr(error, "ctx", None)
    if ctx is None or not hasattr(error, "possibilities") or error.option_name.startswith("--"):
        return ""
    names = [str(each.metavar or each.name) for each in ctx.command.params if each.param_type_name == "argument"]
    texts = " or ".join(name for name in names if name in _FREE_TEXT)
    return f"; put -- before a {texts} that starts with a dash: {path} -- {' '.join(names)}" if texts else ""


def _open_what_is_closed() -> None:
    """Opens /dev/null for each standard stream that the shell closed (`>&-`), which Python sets to None."""
    if sys.stdin is None:
        sys.stdin = Path(os.devnull).open(encoding="utf-8")  # noqa: SIM115  # stays open until the process exits
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, Path(os.devnull).open("w", encoding="utf-8"))  # noqa: SIM115


def main() -> None:
    """Runs the CLI and exits with its status. A second Ctrl-C during shutdown terminates the process immediately."""
    _open_what_is_closed()
    # The gRPC core logs to stderr in its own format, but commands and nodes report problems themselves. This variable
    # must be set before gRPC is imported.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    try:
        status = run()
    except KeyboardInterrupt:
        status = 128 + signal.SIGINT
    raise SystemExit(status)


if __name__ == "__main__":
    main()
