"""The parts that all verbs share: the options for the cluster, the output and the timeout, and the client made from
them.

The options may stand before the verb or after it (`rocinante -o json status`, `rocinante status -o json`); the last one
counts. Verbs get them by `cls=ClusterCommand` (cluster, config, output, timeout) or `cls=OutputCommand` (output only),
and read them by `settings(ctx)`.
"""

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
"""As in net/tls.py, which takes long to load."""
DEFAULT_SHOWN: Final = "127.0.0.1, ports 35001 to 35003"
"""The default of client/endpoints.py, which takes too long to load for --help."""
HOSTS_CLUSTER: Final = Path("/etc/rocinante/rocinante.yaml")
"""The cluster YAML of this host's node."""
HOSTS_TOKENS: Final = Path("/etc/rocinante/tokens")
"""The file in which Ansible keeps a node's access tokens …"""
HOSTS_AUTHORITY: Final = Path("/etc/rocinante/authority.crt")
"""… and the one with the authority that nodes are trusted by, where all of them speak TLS."""
HOSTS_LIMITS: Final = Path("/etc/rocinante/limits.yaml")
"""The default rules of `agent ratelimit`."""
_WRITING: Final = frozenset(
    {"put", "update", "renew", "del", "delete", "cut", "clear", "add", "promote", "remove", "move"}
)
"""Verbs that change what the cluster has."""
COMPLETED_MAX: Final = 100
"""Values that the Tab key offers."""
Change = TypeVar("Change")


@dataclass(slots=True)
class Settings:
    """The common options of one run; None: not given."""

    cluster: str | None = None
    config: Path | None = None
    output: Output | None = None
    timeout_s: float | None = None
    token_file: Path | None = None
    """The file whose first token is presented. None: the token of the environment, or of this host's node."""
    verb: str = ""
    """The name of the command."""
    token_of_nodes: bool = False
    """Whether `endpoints` put the token into the environment."""

    @property
    def json(self) -> bool:
        """Whether programs read what is printed: `say_json` and its like write it, as JSON or as YAML."""
        return self.output in (Output.JSON, Output.YAML)

    @property
    def csv(self) -> bool:
        return self.output is Output.CSV

    @property
    def is_live(self) -> bool:
        """Whether a command that can refresh its table on a terminal does so, instead of printing it once."""
        return sys.stdout.isatty() and not (self.json or self.csv)

    def endpoints(self) -> tuple[str, ...]:
        """The nodes to ask: those of --cluster, otherwise of --config, otherwise of the environment, otherwise of this
        host's cluster YAML, otherwise this host's first three.

        Raises InvalidArgument, ConfigError.
        """
        from rocinante.client.endpoints import parse_endpoints

        config_file = self.config
        if config_file is None and not (self.cluster or os.environ.get(CLUSTER_VARIABLE)):
            config_file = HOSTS_CLUSTER if os.access(HOSTS_CLUSTER, os.R_OK) else None
        if self.config is None:
            self._take_token_of_nodes(HOSTS_TOKENS)
        if config_file in (None, HOSTS_CLUSTER) and HOSTS_AUTHORITY.is_file():
            # Everybody may read this one. The file that the YAML names may be for the node alone.
            os.environ.setdefault(AUTHORITY, str(HOSTS_AUTHORITY))
        if self.cluster is not None:
            if self.config is not None:
                raise errors.InvalidArgument(
                    "--config", "is given together with --cluster: one of them names the nodes"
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
        """How long a call or a watch waits for a cluster that does not answer."""
        return self.timeout_s or CLIENT_TIMEOUT_S

    def open(self) -> Client:
        """A client for a program that keeps running while the cluster is unreachable."""
        from rocinante.client import Client

        return Client(self.endpoints(), timeout_s=self.patience_s)

    @contextmanager
    def client(self) -> Iterator[Client]:
        """A client for one command. If no node listens, its first call fails at once, unless --timeout is given. If
        there is no leader, the error says so."""
        from rocinante.cli.diagnostics import check_absence, explained

        endpoints = self.endpoints()
        with self.open() as client:
            client._connection.router.at_absence = partial(check_absence, waits=self.timeout_s is not None)
            try:
                yield client
            except errors.Unavailable as error:
                raise explained(client, endpoints, error, writes=self.verb in _WRITING) from None

    def read_again(self) -> tuple[str, ...]:
        """The endpoints and the access token after the files have changed. Raises InvalidArgument, ConfigError."""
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
        """Presents the first token of a file that the user names. Clients take it from the environment. Raises
        BadParameter."""
        from rocinante.net.tokens import VARIABLE, client_token

        try:
            os.environ[VARIABLE] = client_token(file)
        except errors.ConfigError as error:
            raise typer.BadParameter("; ".join(error.problems)) from None
        self.token_file = file

    def _take_token_of_nodes(self, file: Path) -> None:
        """If the user gave no token, presents the first one in the node's file, where this process may read it. Raises
        ConfigError."""
        from rocinante.net.tokens import VARIABLE, client_token

        if VARIABLE not in os.environ and file.is_file() and os.access(file, os.R_OK):
            os.environ[VARIABLE] = client_token(file)
            self.token_of_nodes = True


def settings(ctx: typer.Context) -> Settings:
    """The settings of this run, from any of its contexts."""
    if not isinstance(ctx.obj, Settings):
        ctx.obj = ctx.find_root().obj if isinstance(ctx.find_root().obj, Settings) else Settings()
    found: Settings = ctx.obj
    found.verb = ctx.info_name or ""
    return found


def _common(usage: str, about: str, keep: Callable[[Settings, Any], object], **more: Any) -> Any:
    """An option that all verbs share. `keep` stores its value, so that no function needs a parameter for it."""

    def kept(ctx: typer.Context, value: Any) -> None:
        if value is not None:
            keep(settings(ctx), value)

    return option(usage, about, callback=kept, expose_value=False, rich_help_panel=COMMON, **more)


def _setting(name: str) -> Callable[[Settings, Any], None]:
    return lambda run, value: setattr(run, name, value)


def _exported(variable: str) -> Callable[[Settings, Path], None]:
    """Puts the path into the environment, from which all clients take it, also those in the other processes of a
    benchmark."""
    return lambda _, path: os.environ.update({variable: str(path)})


OutputOption = Annotated[
    Output | None,
    _common(
        "--output -o",
        "The output format: table (the default), wide with all columns, json or yaml for programs, or csv.",
        lambda run, value: run.print_as(value),
    ),
]


def _cluster_and_output(  # the function receives no values
    cluster: Annotated[
        str | None,
        _common(
            "--cluster -c HOST:PORT[,HOST:PORT]",
            f"gRPC addresses of one or more nodes (environment: {CLUSTER_VARIABLE}; default: those of {HOSTS_CLUSTER},"
            f" or {DEFAULT_SHOWN}).",
            _setting("cluster"),
        ),
    ] = None,
    config: Annotated[
        Path | None, _common("--config FILE", "Take the nodes from this cluster YAML.", _setting("config"))
    ] = None,
    token_file: Annotated[
        Path | None,
        _common(
            "--token-file FILE",
            "Use the first access token of this file (default: the token in ROCINANTE_TOKEN, then that of "
            f"--config, then that of {HOSTS_TOKENS}, if it is readable).",
            lambda run, value: run.take_token_of(value),
        ),
    ] = None,
    tls_authority: Annotated[
        Path | None,
        _common(
            "--cacert FILE",
            f"Use TLS, and trust nodes with certificates of this authority (environment: {AUTHORITY}; default:"
            f" that of --config, or {HOSTS_AUTHORITY}).",
            _exported(AUTHORITY),
        ),
    ] = None,
    tls_certificate: Annotated[
        Path | None,
        _common(
            "--cert FILE",
            f"The client's own certificate, for nodes that ask for one (environment: {CERTIFICATE}).",
            _exported(CERTIFICATE),
        ),
    ] = None,
    tls_key: Annotated[
        Path | None, _common("--key FILE", f"The key of --cert (environment: {KEY}).", _exported(KEY))
    ] = None,
    output: OutputOption = None,
    timeout: Annotated[
        float | None,
        _common(
            "--timeout DURATION",
            f"The time limit of a request, with all its retries, such as 500ms or 2m (default {CLIENT_TIMEOUT_S:g}s). A"
            " command with this option also waits for nodes that do not run yet.",
            _setting("timeout_s"),
            parser=duration(above_s=0, most_s=CLIENT_TIMEOUT_S_MAX),
        ),
    ] = None,
) -> None: ...


def _output_only(output: OutputOption = None) -> None: ...


def parameters(function: Callable[..., None]) -> list[Any]:
    """A function's options in Typer's parsed form."""
    carrier = typer.Typer(add_completion=False)
    carrier.command(cls=Command)(function)
    return [parameter for parameter in typer.main.get_command(carrier).params if parameter.name != "help"]


def common_parameters() -> list[Any]:
    """The common options, for a command's `params`."""
    return parameters(_cluster_and_output)


class ClusterCommand(Command):
    """A command that accepts the common options after the verb, too."""

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*(params or ()), *common_parameters()], **kwargs)


class ClusterGroup(Group):
    """A group of commands that accepts the common options before its command, too."""

    def __init__(self, *, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(params=[*(params or ()), *common_parameters()], **kwargs)


class OutputCommand(Command):
    """A command that needs no cluster: of the common options it accepts `-o`."""

    def __init__(self, *args: Any, params: Sequence[Any] | None = None, **kwargs: Any) -> None:
        super().__init__(*args, params=[*(params or ()), *parameters(_output_only)], **kwargs)


StaleOption = Annotated[
    bool,
    option("--stale --serializable", "Answer from the first node that is asked, not from the leader. It may be old."),
]


def limit_option(about: str = "Show at most this many.", old: str = "", least: int = 0, most: int = COUNT_MAX) -> Any:
    """The option for the greatest number of something. `old` is a name that it had in a released version."""
    return option(f"--limit {old} -n N", about, parser=whole(least, most))


YesOption = Annotated[bool, option("--yes", "Do not ask for confirmation.")]
"""The option `--yes` of a command that deletes something for good: see `make_sure`."""


def can_ask() -> bool:
    """Whether a person sits at a terminal, sees a question and can answer it."""
    return sys.stdin.isatty() and sys.stderr.isatty()


def make_sure(what: str, *, yes: bool, how_much: Callable[[], str] | None = None) -> None:
    """Asks before a command deletes something for good. Call it before the first change.

    `what` is a sentence without its full stop ("this deletes all keys"), `yes` the command's `YesOption`. `how_much`
    may return a detail for the question ("1,200 keys"); it is called only if the question is asked. Raises Exit with
    status 1 unless the answer is yes. Without a terminal, in a script, the command continues, with a line on standard
    error.
    """
    if yes:
        return
    if not can_ask():
        complain(f"{what}; there is no terminal to ask at, so it is done (--yes: without this line)")
        return
    more = ""
    if how_much is not None:
        with suppress(errors.RocinanteError):  # a caller may have the right to delete but not to count
            more = f" ({how_much()})"
    sys.stderr.write(f"{shown(what[:1].upper() + what[1:] + more)}. Go on? [y/N] ")
    sys.stderr.flush()
    answer = sys.stdin.readline()
    if answer.strip().lower() not in ("y", "yes"):
        if not answer:  # after Ctrl-D the cursor still stands behind the question
            sys.stderr.write("\n")
        complain("nothing was done")
        raise typer.Exit(errors.EXIT_FAILED)


def some_path(text: str | Path) -> Path:
    """A path from the command line. Raises BadParameter for an empty one: it comes from a variable that is not set, and
    would mean this directory."""
    if not str(text):
        raise typer.BadParameter("is empty, expected a path")
    return Path(text)


def examples(*lines: str) -> str:
    """The end of a command's help."""
    return "\n".join(("Examples:", *(f"  {line}" for line in lines)))


def answer(ctx: typer.Context, document: Any, text: str | Iterable[str] | Table) -> None:
    """Prints a command's answer: the document for programs, the lines or the table for people. The document may be an
    iterator, which makes a list whose items are printed as they come."""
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
    """Prints changes as they come, until Ctrl-C or after so many (0: all): a document each for programs, lines for
    people."""
    refuse_csv()
    with suppress(KeyboardInterrupt):
        for change in islice(changes, count or None):
            if settings(ctx).json:
                say_json(to_json(change), line=True)
            else:
                say(*to_lines(change))


def from_cluster(names: Callable[[Client, str], Iterable[str]]) -> Callable[..., list[str]]:
    """Completes a value with names of the cluster, if it answers at once. `names` gets what is typed already."""

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        with suppress(errors.RocinanteError, errors.ConfigError, OSError):
            run = settings(ctx)
            run.timeout_s = None  # else it would wait for nodes
            with run.client() as client:
                client_names = names(client, incomplete)
                return sorted({name for name in client_names if name.startswith(incomplete)})[:COMPLETED_MAX]
        return []

    return complete


Function = TypeVar("Function", bound=Callable[..., Any])


def verb(
    app: typer.Typer, name: str, *lines: str, cls: type[TyperCommand] = ClusterCommand, **more: Any
) -> Callable[[Function], Function]:
    """Adds a command to an app. `lines` are the examples in its help."""
    return app.command(name, cls=cls, epilog=examples(*lines), **more)


def exit_status(error: errors.RocinanteError) -> int:
    """1 failed, 2 wrong use, 3 not available now."""
    if isinstance(error, errors.Unavailable | errors.OutcomeUnknown | errors.ResourceExhausted):
        return errors.EXIT_UNAVAILABLE
    return errors.EXIT_USAGE if isinstance(error, errors.InvalidArgument) else errors.EXIT_FAILED


def hint(error: errors.RocinanteError) -> str:
    """The next step for the user, where the message does not say it."""
    if isinstance(error, errors.OutcomeUnknown):
        return "read it back before you repeat it"
    if isinstance(error, errors.ResourceExhausted):
        return "try again later"
    if isinstance(error, errors.Unauthenticated) and protocol_texts.CACERT_OPTION not in str(error):
        return "give --token-file FILE, or set ROCINANTE_TOKEN"
    if type(error) is errors.AlreadyExists:  # a member; the message about a file has its own advice
        return "see `rocinante members`"
    return ""
