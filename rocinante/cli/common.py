"""Global CLI options (cluster, output format, timeout), client creation, and helpers shared by all subcommands.

Global options may appear before or after the subcommand (`rocinante -o json status`, `rocinante status -o json`), and
the last occurrence wins. A subcommand accepts them through `cls=ClusterCliCommand` (cluster, config, output, timeout)
or `cls=OfflineCliCommand` (output only) and reads them with `get_settings(ctx)`."""

import copy
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer.core import TyperCommand

from rocinante import errors
from rocinante.cli import credentials
from rocinante.cli.credentials import CACERT_ENV_VAR, CERT_ENV_VAR, KEY_ENV_VAR
from rocinante.cli.help import GLOBAL_OPTIONS_TITLE, CliCommand, CliGroup, option
from rocinante.cli.output import (
    OutputFormat,
    OutputTable,
    escape_unprintable,
    print_csv,
    print_error,
    print_json,
    print_json_list,
    print_lines,
    print_table,
    reject_csv,
    set_output_format,
)
from rocinante.cli.param_types import COUNT_MAX, duration_parser, integer_parser
from rocinante.limits import CLIENT_TIMEOUT_S, CLIENT_TIMEOUT_S_MAX
lazy from rocinante.cli.diagnostics import explain_unavailable, raise_if_unreachable
lazy from rocinante.client import Client
lazy from rocinante.client.endpoints import parse_endpoints
lazy from rocinante.net.tokens import TOKEN_ENV_VAR, read_client_token, read_environment_token

CLUSTER_ENV_VAR: Final = "ROCINANTE_CLUSTER"
DEFAULT_ENDPOINTS_HELP: Final = "127.0.0.1, ports 35001 to 35003"
"""The default endpoints as shown in --help. They are duplicated from client/endpoints.py, which is slow to import."""
LOCAL_LIMITS_FILE: Final = Path("/etc/rocinante/limits.yaml")
"""Default rules file of `agent ratelimit`."""
_WRITE_COMMANDS: Final = frozenset(
    {"put", "update", "renew", "del", "delete", "cut", "clear", "add", "promote", "remove", "move"}
)
"""Subcommands that modify the cluster state."""
COMPLETIONS_MAX: Final = 100
"""Maximum number of values offered by shell completion."""


class CliSettings:
    """The global options of one CLI invocation. A field is None if its option was not specified."""

    def __init__(self, cluster: str | None = None, config: Path | None = None) -> None:
        self.cluster = cluster
        self.config = config
        self.output: OutputFormat | None = None
        self.timeout_s: float | None = None
        self.token_file: Path | None = None
        """File whose first token is used for authentication. If None, the token comes from the environment or the local
        node."""
        self.command_name = ""
        """Name of the running subcommand."""
        self.found_variables: tuple[str, ...] = ()
        """The environment variables in which `resolve_endpoints` exported the credentials that it found here."""
        self.endpoints: tuple[str, ...] = ()
        """The last result of `resolve_endpoints`. Within `connect`, these are the endpoints of its client."""

    @property
    def is_json_or_yaml(self) -> bool:
        """Whether the output format is JSON or YAML. `print_json` and `print_json_list` handle both."""
        return self.output in (OutputFormat.JSON, OutputFormat.YAML)

    @property
    def is_csv(self) -> bool:
        return self.output is OutputFormat.CSV

    @property
    def is_live_output(self) -> bool:
        """Whether a command that supports it should refresh its table on the terminal instead of printing it once."""
        return sys.stdout.isatty() and not (self.is_json_or_yaml or self.is_csv)

    def resolve_endpoints(self) -> tuple[str, ...]:
        """Returns the endpoints of the nodes to contact.

        The first available source wins: --cluster, --config, the environment, the local cluster configuration file, and
        finally the three default ports on localhost. Raises InvalidArgument or ConfigError."""
        if self.cluster is not None and self.config is not None:
            raise errors.InvalidArgument(
                "--config", "cannot be combined with --cluster: use only one of them to specify the nodes"
            )
        config = None
        if self.config is None and (self.cluster is not None or os.environ.get(CLUSTER_ENV_VAR)):
            endpoints = parse_endpoints(self.cluster)
            with suppress(errors.ConfigError):  # the command may be meant for another cluster
                config = credentials.load_node_config(None)
        else:
            config = credentials.load_node_config(self.config)
            endpoints = tuple(node.endpoint for node in config.controllers) if config else parse_endpoints(None)
        found = credentials.find_credentials(config, endpoints, is_local=self._uses_local_config)
        os.environ.update(found)
        self.found_variables += tuple(found)
        self.endpoints = endpoints
        return endpoints

    @property
    def _uses_local_config(self) -> bool:
        return self.config in (None, credentials.LOCAL_CONFIG_FILE)

    @property
    def effective_timeout_s(self) -> float:
        """The timeout for a request or watch while the cluster is unresponsive: --timeout, or the client's default."""
        return self.timeout_s or CLIENT_TIMEOUT_S

    def create_client(self) -> Client:
        """Creates a client for a long-running process that must survive an unreachable cluster."""
        return Client(self.resolve_endpoints(), timeout_s=self.effective_timeout_s)

    @contextmanager
    def connect(self) -> Iterator[Client]:
        """Yields a cluster client that lasts for the duration of one CLI command.

        If no node is listening, the first request fails immediately unless --timeout is set. If the cluster has no
        leader, the error reports that as the cause."""
        self._load_agents_token_if_needed(self.resolve_endpoints())
        with Client(self.endpoints, timeout_s=self.effective_timeout_s) as client:
            client._connection.router.on_seeds_unreachable = partial(
                raise_if_unreachable, waits=self.timeout_s is not None
            )
            try:
                yield client
            except errors.Unavailable as error:
                raise explain_unavailable(
                    client, self.endpoints, error, is_write=self.command_name in _WRITE_COMMANDS
                ) from None

    def reload_token_and_config(self) -> tuple[str, ...]:
        """Reloads the access token and the cluster configuration file from disk, and returns the node endpoints. Raises
        InvalidArgument or ConfigError."""
        if self.token_file is not None:
            os.environ[TOKEN_ENV_VAR] = read_client_token(self.token_file)
        for name in self.found_variables:
            os.environ.pop(name, None)
        self.found_variables = ()
        return self.resolve_endpoints()

    def set_output_option(self, output: OutputFormat) -> None:
        self.output = output
        set_output_format(output)

    def load_token_file(self, file: Path) -> None:
        """Exports the first token in a user-specified file to the environment, where clients read it. Raises
        BadParameter."""
        try:
            os.environ[TOKEN_ENV_VAR] = read_client_token(file)
        except errors.ConfigError as error:
            raise typer.BadParameter("; ".join(error.problems)) from None
        self.token_file = file

    def _load_agents_token_if_needed(self, endpoints: tuple[str, ...]) -> None:
        """Exports the token of this host's agents, if their cluster refuses a caller without credentials. If it admits
        one, that caller may have more permissions than the agents."""
        is_local = self._uses_local_config and not (self.cluster or os.environ.get(CLUSTER_ENV_VAR))
        has_credentials = TOKEN_ENV_VAR in os.environ or os.environ.get(CERT_ENV_VAR)
        if not is_local or has_credentials or not (token := read_environment_token(credentials.LOCAL_AGENTS_FILE)):
            return
        # The command's own request reports any other error.
        with Client(endpoints, timeout_s=self.effective_timeout_s) as client, suppress(errors.RocinanteError):
            try:
                client.cluster.status()
            except errors.Unauthenticated:
                os.environ[TOKEN_ENV_VAR] = token
                self.resolve_endpoints()  # a CA in the token selects TLS, which may require the node's certificate


def get_settings(ctx: typer.Context) -> CliSettings:
    """Returns the global options of this invocation, given the context of any command in it."""
    if not isinstance(ctx.obj, CliSettings):
        ctx.obj = ctx.find_root().obj if isinstance(ctx.find_root().obj, CliSettings) else CliSettings()
    cli_settings: CliSettings = ctx.obj
    cli_settings.command_name = ctx.info_name or ""
    return cli_settings


def _global_option(usage: str, help_text: str, store: Callable[[CliSettings, Any], object], **kwargs: Any) -> Any:
    """Declares a global option. `store` saves its value in the settings, so command functions need no parameter for
    it."""

    def store_option_value(ctx: typer.Context, value: Any) -> None:
        if value is not None:
            store(get_settings(ctx), value)

    return option(
        usage,
        help_text,
        callback=store_option_value,
        expose_value=False,
        rich_help_panel=GLOBAL_OPTIONS_TITLE,
        **kwargs,
    )


def _make_settings_field_setter(name: str) -> Callable[[CliSettings, Any], None]:
    return lambda cli_settings, value: setattr(cli_settings, name, value)


def _make_env_var_setter(variable: str) -> Callable[[CliSettings, Path], None]:
    """Returns a callback that exports a path as an environment variable. All clients read it from there, including
    those in a benchmark's subprocesses."""
    return lambda _, path: os.environ.update({variable: str(path)})


OutputOption = Annotated[
    OutputFormat | None,
    _global_option(
        "--output -o",
        "Output format: table (default), wide (all columns), json, yaml or csv. "
        "For errors as JSON, set ROCINANTE_ERROR_FORMAT=json.",
        lambda run, value: run.set_output_option(value),
    ),
]


def _declare_global_options(  # only declares the options and is never passed their values
    cluster: Annotated[
        str | None,
        _global_option(
            "--cluster -c HOST:PORT[,HOST:PORT]",
            f"gRPC endpoints of one or more nodes (environment: {CLUSTER_ENV_VAR}; default: "
            f"the nodes in {credentials.LOCAL_CONFIG_FILE}, or {DEFAULT_ENDPOINTS_HELP}).",
            _make_settings_field_setter("cluster"),
        ),
    ] = None,
    config: Annotated[
        Path | None,
        _global_option(
            "--config FILE",
            "Read the node endpoints from this cluster configuration file.",
            _make_settings_field_setter("config"),
        ),
    ] = None,
    token_file: Annotated[
        Path | None,
        _global_option(
            "--token-file FILE",
            "Authenticate with the first access token in this file (default: ROCINANTE_TOKEN, "
            f"then the node token of the cluster configuration or {credentials.LOCAL_TOKEN_FILE}, which is sent only "
            f"to that cluster, then {credentials.LOCAL_AGENTS_FILE} if the cluster requires a token).",
            lambda run, value: run.load_token_file(value),
        ),
    ] = None,
    tls_authority: Annotated[
        Path | None,
        _global_option(
            "--cacert FILE",
            f"Use TLS and verify node certificates against this CA (environment: {CACERT_ENV_VAR}; default: "
            f"the CA in the token, that of the cluster configuration, or {credentials.LOCAL_CA_FILE}).",
            _make_env_var_setter(CACERT_ENV_VAR),
        ),
    ] = None,
    tls_certificate: Annotated[
        Path | None,
        _global_option(
            "--cert FILE",
            f"Client certificate, for nodes that require one (environment: {CERT_ENV_VAR}).",
            _make_env_var_setter(CERT_ENV_VAR),
        ),
    ] = None,
    tls_key: Annotated[
        Path | None,
        _global_option(
            "--key FILE", f"Private key for --cert (environment: {KEY_ENV_VAR}).", _make_env_var_setter(KEY_ENV_VAR)
        ),
    ] = None,
    output: OutputOption = None,
    timeout: Annotated[
        float | None,
        _global_option(
            "--timeout DURATION",
            f"Request timeout including retries, such as 500ms or 2m (default {CLIENT_TIMEOUT_S:g}s). If set, "
            "every command but `status` also waits for nodes that have not started yet.",
            _make_settings_field_setter("timeout_s"),
            parser=duration_parser(above_s=0, max_s=CLIENT_TIMEOUT_S_MAX),
        ),
    ] = None,
) -> None: ...


def _declare_output_option(output: OutputOption = None) -> None: ...


def extract_parameters(function: Callable[..., None]) -> list[Any]:
    """Returns the Typer parameter objects for the options that a function declares."""
    return [copy.copy(parameter) for parameter in _build_parameters(function)]


@cache
def _build_parameters(function: Callable[..., None]) -> list[Any]:
    """Converts a signature only once, because every command of a group needs the same global options."""
    temporary_app = typer.Typer(add_completion=False)
    temporary_app.command(cls=CliCommand)(function)
    return [parameter for parameter in typer.main.get_command(temporary_app).params if parameter.name != "help"]


def global_parameters() -> list[Any]:
    """Returns the global options as Typer parameter objects, for a command's `params`."""
    return extract_parameters(_declare_global_options)


class ClusterCliCommand(CliCommand):
    """A command that also accepts the global options after the subcommand name."""

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*(params or ()), *global_parameters()], **kwargs)


class ClusterCliGroup(CliGroup):
    """A command group that also accepts the global options before the subcommand name."""

    def __init__(self, *, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(params=[*(params or ()), *global_parameters()], **kwargs)


class OfflineCliCommand(CliCommand):
    """A command that does not contact a cluster and accepts only `-o` of the global options."""

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*(params or ()), *extract_parameters(_declare_output_option)], **kwargs)


StaleOption = Annotated[
    bool,
    option("--stale", "Read from the first node contacted instead of the leader. The result may be stale."),
]


def limit_option(
    help_text: str = "Maximum number of results to show.",
    minimum: int = 0,
    maximum: int = COUNT_MAX,
) -> Any:
    """Declares the `--limit` option."""
    return option("--limit -n N", help_text, parser=integer_parser(minimum, maximum))


YesOption = Annotated[bool, option("--yes", "Do not prompt for confirmation.")]
"""The `--yes` option of a destructive command. See `confirm_action`."""


def can_prompt() -> bool:
    """Returns whether standard input and standard error are terminals, so the user can respond to a prompt."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def confirm_action(action: str, *, yes: bool, get_detail: Callable[[], str] | None = None) -> None:
    """Prompts for confirmation of a destructive action. Must be called before the first change.

    `action` is a sentence without the final period ("this deletes all keys"), and `yes` is the value of `YesOption`.
    `get_detail` may return a detail for the prompt ("1,200 keys") and is called only if the prompt is shown. Raises
    Exit with status 1 unless the user confirms. Without a terminal, as in a script, it prints a notice to standard
    error and continues."""
    if yes:
        return
    if not can_prompt():
        print_error(
            f"{action}; continuing without confirmation because there is no terminal (use --yes to "
            "suppress this message)"
        )
        return
    detail = ""
    if get_detail is not None:
        with suppress(errors.RocinanteError):  # the caller may have permission to delete but not to count
            detail = f" ({get_detail()})"
    sys.stderr.write(f"{escape_unprintable(action[:1].upper() + action[1:] + detail)}. Continue? [y/N] ")
    sys.stderr.flush()
    response = sys.stdin.readline()
    if response.strip().lower() not in ("y", "yes"):
        if not response:  # after Ctrl-D, the cursor is still on the prompt line
            sys.stderr.write("\n")
        print_error("canceled, nothing was changed")
        raise typer.Exit(errors.EXIT_FAILED)


def parse_nonempty_path(text: str | Path) -> Path:
    """Parses a path argument. Raises BadParameter if it is empty, which usually comes from an unset shell variable and
    would otherwise mean the current directory."""
    if not str(text):
        raise typer.BadParameter("must not be empty, expected a path")
    return Path(text)


def format_examples(*lines: str) -> str:
    """Formats the examples section at the end of a command's help."""
    return "\n".join(("Examples:", *(f"  {line}" for line in lines)))


def print_result(ctx: typer.Context, document: Any, text: str | Iterable[str] | OutputTable) -> None:
    """Prints a command's result in the selected output format: `document` for JSON and YAML, otherwise `text` (lines or
    a table). If `document` is an iterator, it is streamed as a list."""
    if get_settings(ctx).is_json_or_yaml:
        print_json_list(document) if isinstance(document, Iterator) else print_json(document)
    elif isinstance(text, OutputTable):
        print_table(text)
    elif get_settings(ctx).is_csv and isinstance(document, Mapping):
        print_csv(OutputTable.from_documents([document], list(document)))
    else:
        print_lines(*([text] if isinstance(text, str) else text))


def print_watch_events[Change](
    ctx: typer.Context,
    changes: Iterable[Change],
    to_json: Callable[[Change], Any],
    to_lines: Callable[[Change], Iterable[str]],
    count: int = 0,
) -> None:
    """Streams watch events as documents or lines of text, until Ctrl-C or until `count` events are printed (0 for no
    limit)."""
    reject_csv()
    with suppress(KeyboardInterrupt):
        for change in islice(changes, count or None):
            if get_settings(ctx).is_json_or_yaml:
                print_json(to_json(change), line=True)
            else:
                print_lines(*to_lines(change))


def cluster_completer(list_names: Callable[[Client, str], Iterable[str]]) -> Callable[..., list[str]]:
    """Returns a shell completion callback that offers names from the cluster, if it responds immediately. `list_names`
    receives the prefix typed so far."""

    def complete_names_from_cluster(ctx: typer.Context, incomplete: str) -> list[str]:
        with suppress(errors.RocinanteError, errors.ConfigError, OSError):
            cli_settings = get_settings(ctx)
            cli_settings.timeout_s = None  # a timeout would make completion wait for nodes to start
            with cli_settings.connect() as client:
                candidates = list_names(client, incomplete)
                return sorted({name for name in candidates if name.startswith(incomplete)})[:COMPLETIONS_MAX]
        return []

    return complete_names_from_cluster


def subcommand[Function: Callable[..., Any]](
    app: typer.Typer, name: str, *example_lines: str, cls: type[TyperCommand] = ClusterCliCommand, **kwargs: Any
) -> Callable[[Function], Function]:
    """Returns a decorator that registers a subcommand with `app`. `example_lines` are shown in its help."""
    return app.command(name, cls=cls, epilog=format_examples(*example_lines), **kwargs)


class ConditionNotMet(errors.FailedPrecondition):
    """What a command has waited for did not happen."""


def exit_status_for(error: errors.RocinanteError) -> int:
    """Returns the exit status for an error: 1 for failure, 2 for a usage error, 3 for temporary unavailability, 4
    for a condition that was not met."""
    if isinstance(error, ConditionNotMet):
        return errors.EXIT_CONDITION
    if isinstance(error, errors.Unavailable | errors.OutcomeUnknown | errors.ResourceExhausted):
        return errors.EXIT_UNAVAILABLE
    return errors.EXIT_USAGE if isinstance(error, errors.InvalidArgument) else errors.EXIT_FAILED


def error_hint(error: errors.RocinanteError) -> str:
    """Returns a suggested next step for errors whose message does not include one, otherwise ""."""
    if isinstance(error, errors.OutcomeUnknown):
        return "read the data back before retrying"
    if isinstance(error, errors.ResourceExhausted):
        return "try again later"
    if isinstance(error, errors.Unauthenticated) and error.reason != errors.Reason.TLS_REQUIRED:
        return "use --token-file FILE or set ROCINANTE_TOKEN"
    if type(error) is errors.AlreadyExists:  # a duplicate member; the subclass for files has its own hint
        return "see `rocinante members`"
    return ""
