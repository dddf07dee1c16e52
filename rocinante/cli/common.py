"""Global CLI options (cluster, output format, timeout), client creation, and helpers shared by all subcommands.

Global options may appear before or after the subcommand (`rocinante -o json status`, `rocinante status -o json`), and
the last occurrence wins. A subcommand accepts them through `cls=ClusterCommand` (cluster, config, output, timeout) or
`cls=OutputCommand` (output only) and reads them with `get_settings(ctx)`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import typer
from typer.core import TyperCommand

from rocinante import errors, protocol_texts
from rocinante.cli.help import COMMON, Command, Group, option
from rocinante.cli.output import (
    Output,
    Table,
    complain,
    print_csv,
    refuse_csv,
    say,
    say_json,
    say_json_list,
    show,
    shown,
    write_documents_as,
)
from rocinante.cli.param_types import COUNT_MAX, duration, whole
from rocinante.limits import CLIENT_TIMEOUT_S, CLIENT_TIMEOUT_S_MAX

if TYPE_CHECKING:
    from rocinante.client import Client


CLUSTER_VARIABLE: Final = "ROCINANTE_CLUSTER"
AUTHORITY: Final = "ROCINANTE_CACERT"
CERTIFICATE: Final = "ROCINANTE_CERT"
KEY: Final = "ROCINANTE_KEY"
"""Names of the TLS environment variables. They are duplicated from net/tls.py, which is slow to import."""
DEFAULT_SHOWN: Final = "127.0.0.1, ports 35001 to 35003"
"""The default endpoints as shown in --help. They are duplicated from client/endpoints.py, which is slow to import."""
HOSTS_CLUSTER: Final = Path("/etc/rocinante/rocinante.yaml")
"""Path of the cluster configuration file of the local node."""
HOSTS_TOKENS: Final = Path("/etc/rocinante/tokens")
"""Path where Ansible installs the local node's access tokens."""
HOSTS_AUTHORITY: Final = Path("/etc/rocinante/authority.crt")
"""Path where Ansible installs the CA certificate used to verify nodes, if all nodes use TLS."""
HOSTS_LIMITS: Final = Path("/etc/rocinante/limits.yaml")
"""Default rules file of `agent ratelimit`."""
_WRITING: Final = frozenset(
    {"put", "update", "renew", "del", "delete", "cut", "clear", "add", "promote", "remove", "move"}
)
"""Subcommands that modify the cluster state."""
COMPLETED_MAX: Final = 100
"""Maximum number of values offered by shell completion."""
Change = TypeVar("Change")


@dataclass(slots=True)
class Settings:
    """The global options of one CLI invocation. A field is None if its option was not specified."""

    cluster: str | None = None
    config: Path | None = None
    output: Output | None = None
    timeout_s: float | None = None
    token_file: Path | None = None
    """File whose first token is used for authentication. If None, the token comes from the environment or the local
    node."""
    verb: str = ""
    """Name of the running subcommand."""
    token_of_nodes: bool = False
    """Whether `resolve_endpoints` exported the local node's token to the environment."""

    @property
    def json(self) -> bool:
        """Whether the output format is JSON or YAML. `print_json` and `print_json_list` handle both."""
        return self.output in (Output.JSON, Output.YAML)

    @property
    def csv(self) -> bool:
        return self.output is Output.CSV

    @property
    def is_live(self) -> bool:
        """Whether a command that supports it should refresh its table on the terminal instead of printing it once."""
        return sys.stdout.isatty() and not (self.json or self.csv)

    def endpoints(self) -> tuple[str, ...]:
        """Returns the endpoints of the nodes to contact.

        The first available source wins: --cluster, --config, the environment, the local cluster configuration file, and
        finally the three default ports on localhost. Raises InvalidArgument or ConfigError."""
        from rocinante.client.endpoints import parse_endpoints

        config_file = self.config
        if config_file is None and not (self.cluster or os.environ.get(CLUSTER_VARIABLE)):
            config_file = HOSTS_CLUSTER if os.access(HOSTS_CLUSTER, os.R_OK) else None
        if self.config is None:
            self._take_token_of_nodes(HOSTS_TOKENS)
        if config_file in (None, HOSTS_CLUSTER) and HOSTS_AUTHORITY.is_file():
            # This copy is world-readable, while the file named in the configuration may be readable only by the node.
            os.environ.setdefault(AUTHORITY, str(HOSTS_AUTHORITY))
        if self.cluster is not None:
            if self.config is not None:
                raise errors.InvalidArgument(
                    "--config", "cannot be combined with --cluster: use only one of them to specify the nodes"
                )
            return parse_endpoints(self.cluster)
        if config_file is not None:
            from rocinante.config import load_config
            from rocinante.identity import endpoint

            config, _ = load_config(config_file)
            self._take_token_of_nodes(config.auth.token_file)
            if config.tls.files is not None and not config.tls.plain:
                os.environ.setdefault(AUTHORITY, str(config.tls.authority))
            return tuple(endpoint(controller.address, controller.port) for controller in config.controllers)
        return parse_endpoints(None)

    @property
    def patience_s(self) -> float:
        """The timeout for a request or watch while the cluster is unresponsive: --timeout, or the client's default."""
        return self.timeout_s or CLIENT_TIMEOUT_S

    def open(self) -> Client:
        """Creates a client for a long-running process that must survive an unreachable cluster."""
        from rocinante.client import Client

        return Client(self.endpoints(), timeout_s=self.patience_s)

    @contextmanager
    def client(self) -> Iterator[Client]:
        """Yields a client for a single command.

        If no node is listening, the first request fails immediately unless --timeout is set. If the cluster has no
        leader, the error reports that as the cause."""
        from rocinante.cli.diagnostics import check_absence, explained

        endpoints = self.endpoints()
        with self.open() as client:
            client._connection.router.at_absence = partial(check_absence, waits=self.timeout_s is not None)
            try:
                yield client
            except errors.Unavailable as error:
                raise explained(client, endpoints, error, writes=self.verb in _WRITING) from None

    def read_again(self) -> tuple[str, ...]:
        """Reloads the access token and the configuration from disk and returns the endpoints. Raises InvalidArgument or
        ConfigError."""
        from rocinante.net.tokens import VARIABLE, client_token

        if self.token_file is not None:
            os.environ[VARIABLE] = client_token(self.token_file)
        elif self.token_of_nodes:
            os.environ.pop(VARIABLE, None)
        return self.endpoints()

    def print_as(self, output: Output) -> None:
        self.output = output
        write_documents_as(output)

    def take_token_of(self, file: Path) -> None:
        """Exports the first token in a user-specified file to the environment, where clients read it. Raises
        BadParameter."""
        from rocinante.net.tokens import VARIABLE, client_token

        try:
            os.environ[VARIABLE] = client_token(file)
        except errors.ConfigError as error:
            raise typer.BadParameter("; ".join(error.problems)) from None
        self.token_file = file

    def _take_token_of_nodes(self, file: Path) -> None:
        """Exports the first token in the node's token file, if the user provided no token and the file is readable.
        Raises ConfigError."""
        from rocinante.net.tokens import VARIABLE, client_token

        if VARIABLE not in os.environ and file.is_file() and os.access(file, os.R_OK):
            os.environ[VARIABLE] = client_token(file)
            self.token_of_nodes = True


def settings(ctx: typer.Context) -> Settings:
    """Returns the global options of this invocation, given the context of any command in it."""
    if not isinstance(ctx.obj, Settings):
        ctx.obj = ctx.find_root().obj if isinstance(ctx.find_root().obj, Settings) else Settings()
    found: Settings = ctx.obj
    found.verb = ctx.info_name or ""
    return found


def _common(usage: str, about: str, keep: Callable[[Settings, Any], object], **more: Any) -> Any:
    """Declares a global option. `store` saves its value in the settings, so command functions need no parameter for
    it."""

    def kept(ctx: typer.Context, value: Any) -> None:
        if value is not None:
            keep(settings(ctx), value)

    return option(usage, about, callback=kept, expose_value=False, rich_help_panel=COMMON, **more)


def _setting(name: str) -> Callable[[Settings, Any], None]:
    return lambda run, value: setattr(run, name, value)


def _exported(variable: str) -> Callable[[Settings, Path], None]:
    """Returns a callback that exports a path as an environment variable. All clients read it from there, including
    those in a benchmark's subprocesses."""
    return lambda _, path: os.environ.update({variable: str(path)})


OutputOption = Annotated[
    Output | None,
    _common(
        "--output -o",
        "Output format: table (default), wide (all columns), json, yaml or csv.",
        lambda run, value: run.print_as(value),
    ),
]


def _cluster_and_output(  # only declares the options and is never passed their values
    cluster: Annotated[
        str | None,
        _common(
            "--cluster -c HOST:PORT[,HOST:PORT]",
            f"gRPC endpoints of one or more nodes (environment: {CLUSTER_VARIABLE}; default: the nodes in {HOSTS_CLUSTER}, or {DEFAULT_SHOWN}).",
            _setting("cluster"),
        ),
    ] = None,
    config: Annotated[
        Path | None, _common("--config FILE", "Read the node endpoints from this cluster configuration file.", _setting("config"))
    ] = None,
    token_file: Annotated[
        Path | None,
        _common(
            "--token-file FILE",
            f"Authenticate with the first access token in this file (default: ROCINANTE_TOKEN, then the token file of --config, then {HOSTS_TOKENS} if readable).",
            lambda run, value: run.take_token_of(value),
        ),
    ] = None,
    tls_authority: Annotated[
        Path | None,
        _common(
            "--cacert FILE",
            f"Use TLS and verify node certificates against this CA (environment: {AUTHORITY}; default: the CA of --config, or {HOSTS_AUTHORITY}).",
            _exported(AUTHORITY),
        ),
    ] = None,
    tls_certificate: Annotated[
        Path | None,
        _common(
            "--cert FILE",
            f"Client certificate, for nodes that require one (environment: {CERTIFICATE}).",
            _exported(CERTIFICATE),
        ),
    ] = None,
    tls_key: Annotated[
        Path | None, _common("--key FILE", f"Private key for --cert (environment: {KEY}).", _exported(KEY))
    ] = None,
    output: OutputOption = None,
    timeout: Annotated[
        float | None,
        _common(
            "--timeout DURATION",
            f"Request timeout including retries, such as 500ms or 2m (default {CLIENT_TIMEOUT_S:g}s). If set, the command also waits for nodes that have not started yet.",
            _setting("timeout_s"),
            parser=duration(above_s=0, most_s=CLIENT_TIMEOUT_S_MAX),
        ),
    ] = None,
) -> None: ...


def _output_only(output: OutputOption = None) -> None: ...


def parameters(function: Callable[..., None]) -> list[Any]:
    """Returns the Typer parameter objects for the options that a function declares."""
    carrier = typer.Typer(add_completion=False)
    carrier.command(cls=Command)(function)
    return [parameter for parameter in typer.main.get_command(carrier).params if parameter.name != "help"]


def common_parameters() -> list[Any]:
    """Returns the global options as Typer parameter objects, for a command's `params`."""
    return parameters(_cluster_and_output)


class ClusterCommand(Command):
    """A command that also accepts the global options after the subcommand name."""

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*(params or ()), *common_parameters()], **kwargs)


class ClusterGroup(Group):
    """A command group that also accepts the global options before the subcommand name."""

    def __init__(self, *, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(params=[*(params or ()), *common_parameters()], **kwargs)


class OutputCommand(Command):
    """A command that does not contact a cluster and accepts only `-o` of the global options."""

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*(params or ()), *parameters(_output_only)], **kwargs)


StaleOption = Annotated[
    bool,
    option("--stale --serializable", "Read from the first node contacted instead of the leader. The result may be stale."),
]


def limit_option(about: str = "Maximum number of results to show.", old: str = "", least: int = 0, most: int = COUNT_MAX) -> Any:
    """Declares the `--limit` option. `legacy_name` is an alias under which the option was released earlier."""
    return option(f"--limit {old} -n N", about, parser=whole(least, most))


YesOption = Annotated[bool, option("--yes", "Do not prompt for confirmation.")]
"""The `--yes` option of a destructive command. See `confirm_action`."""


def can_ask() -> bool:
    """Returns whether standard input and standard error are terminals, so the user can respond to a prompt."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def make_sure(what: str, *, yes: bool, how_much: Callable[[], str] | None = None) -> None:
    """Prompts for confirmation of a destructive action. Must be called before the first change.

    `action` is a sentence without the final period ("this deletes all keys"), and `yes` is the value of `YesOption`.
    `get_detail` may return a detail for the prompt ("1,200 keys") and is called only if the prompt is shown. Raises
    Exit with status 1 unless the user confirms. Without a terminal, as in a script, it prints a notice to standard
    error and continues."""
    if yes:
        return
    if not can_ask():
        complain(f"{what}; continuing without confirmation because there is no terminal (use --yes to suppress this message)")
        return
    more = ""
    if how_much is not None:
        with suppress(errors.RocinanteError):  # the caller may have permission to delete but not to count
            more = f" ({how_much()})"
    sys.stderr.write(f"{shown(what[:1].upper() + what[1:] + more)}. Continue? [y/N] ")
    sys.stderr.flush()
    answer = sys.stdin.readline()
    if answer.strip().lower() not in ("y", "yes"):
        if not answer:  # after Ctrl-D, the cursor is still on the prompt line
            sys.stderr.write("\n")
        complain("canceled, nothing was changed")
        raise typer.Exit(errors.EXIT_FAILED)


def some_path(text: str | Path) -> Path:
    """Parses a path argument. Raises BadParameter if it is empty, which usually comes from an unset shell variable and
    would otherwise mean the current directory."""
    if not str(text):
        raise typer.BadParameter("must not be empty, expected a path")
    return Path(text)


def examples(*lines: str) -> str:
    """Formats the examples section at the end of a command's help."""
    return "\n".join(("Examples:", *(f"  {line}" for line in lines)))


def answer(ctx: typer.Context, document: Any, text: str | Iterable[str] | Table) -> None:
    """Prints a command's result in the selected output format: `document` for JSON and YAML, otherwise `text` (lines or
    a table). If `document` is an iterator, it is streamed as a list."""
    if settings(ctx).json:
        say_json_list(document) if isinstance(document, Iterator) else say_json(document)
    elif isinstance(text, Table):
        show(text)
    elif settings(ctx).csv and isinstance(document, Mapping):
        print_csv(Table.of_documents([document], list(document)))
    else:
        say(*([text] if isinstance(text, str) else text))


def show_changes(
    ctx: typer.Context,
    changes: Iterable[Change],
    to_json: Callable[[Change], Any],
    to_lines: Callable[[Change], Iterable[str]],
    count: int = 0,
) -> None:
    """Streams watch events as documents or lines of text, until Ctrl-C or until `count` events are printed (0 for no
    limit)."""
    refuse_csv()
    with suppress(KeyboardInterrupt):
        for change in islice(changes, count or None):
            if settings(ctx).json:
                say_json(to_json(change), line=True)
            else:
                say(*to_lines(change))


def from_cluster(names: Callable[[Client, str], Iterable[str]]) -> Callable[..., list[str]]:
    """Returns a shell completion callback that offers names from the cluster, if it responds immediately. `list_names`
    receives the prefix typed so far."""

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        with suppress(errors.RocinanteError, errors.ConfigError, OSError):
            run = settings(ctx)
            run.timeout_s = None  # a timeout would make completion wait for nodes to start
            with run.client() as client:
                client_names = names(client, incomplete)
                return sorted({name for name in client_names if name.startswith(incomplete)})[:COMPLETED_MAX]
        return []

    return complete


Function = TypeVar("Function", bound=Callable[..., Any])


def verb(
    app: typer.Typer, name: str, *lines: str, cls: type[TyperCommand] = ClusterCommand, **more: Any
) -> Callable[[Function], Function]:
    """Returns a decorator that registers a subcommand with `app`. `example_lines` are shown in its help."""
    return app.command(name, cls=cls, epilog=examples(*lines), **more)


def exit_status(error: errors.RocinanteError) -> int:
    """Returns the exit status for an error: 1 for failure, 2 for a usage error, 3 for temporary unavailability."""
    if isinstance(error, errors.Unavailable | errors.OutcomeUnknown | errors.ResourceExhausted):
        return errors.EXIT_UNAVAILABLE
    return errors.EXIT_USAGE if isinstance(error, errors.InvalidArgument) else errors.EXIT_FAILED


def hint(error: errors.RocinanteError) -> str:
    """Returns a suggested next step for errors whose message does not include one, otherwise ""."""
    if isinstance(error, errors.OutcomeUnknown):
        return "read the data back before retrying"
    if isinstance(error, errors.ResourceExhausted):
        return "try again later"
    if isinstance(error, errors.Unauthenticated) and protocol_texts.CACERT_OPTION not in str(error):
        return "use --token-file FILE or set ROCINANTE_TOKEN"
    if type(error) is errors.AlreadyExists:  # a duplicate member; the subclass for files has its own hint
        return "see `rocinante members`"
    return ""
