"""`rocinante snapshot`: saves the whole state to a file, and makes a cluster from a file."""

from __future__ import annotations

import os
import re
import secrets
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from rocinante.cli.backup_directory import open_backups
from rocinante.cli.bounds import (
    BACKUP_KEEP,
    BACKUP_LEADER_POLL_S,
    BACKUP_MIN_FREE_MIB,
    LINEAGE_CHARACTERS_MAX,
    RESTORE_SKIP,
)
from rocinante.cli.common import ClusterGroup, OutputCommand, Settings, answer, settings, some_path, verb
from rocinante.cli.diagnostics import first_answer
from rocinante.cli.help import argument, option
from rocinante.cli.output import complain, progress
from rocinante.cli.param_types import duration, whole
from rocinante.errors import ConfigError, FailedPrecondition, InvalidArgument, NotFound, Unavailable
from rocinante.formats.backup_history import MAX_AGE_S
from rocinante.formats.snapshot_file import SavedSnapshot, SnapshotWriter, read_content, read_header
from rocinante.identity import format_id
from rocinante.limits import CLIENT_TRY_TIMEOUT_S, MIB

if TYPE_CHECKING:
    from collections.abc import Callable

    from rocinante.client import Client, Status
    from rocinante.config import ClusterConfig, Controller
    from rocinante.state.kv.backend import KeySource
    from rocinante.state.machine import StateMachine


app = typer.Typer(
    cls=ClusterGroup,
    help="Save the state to a file, keep a series of backups, check a file, and restore a cluster from it.",
    no_args_is_help=True,
)

_LINEAGE: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._:-]{{0,{LINEAGE_CHARACTERS_MAX - 1}}}")
_SAVE_TIMEOUT_S: Final = 24 * 3600.0
"""A node reads some ten thousand keys a second from its disk, twice. A dead one is noticed by the connection."""
FileArgument = Annotated[Path, argument("FILE", "A file that `snapshot save` wrote.")]


@verb(
    app,
    "save",
    "rocinante snapshot save backup.snap",
    "rocinante snapshot save -c 127.0.0.1:35002 backup-$(date +%F).snap",
    "rocinante snapshot save last.snap --data-dir /var/lib/rocinante/node2",
)
def save(
    ctx: typer.Context,
    file: Annotated[Path, argument("FILE", "The file to write.")],
    data_dir: Annotated[
        Path | None,
        option(
            "--data-dir DIR",
            "Read the data directory of a stopped node instead of a running cluster. For a cluster that has "
            "lost its majority for good.",
            parser=some_path,
        ),
    ] = None,
    force: Annotated[bool, option("--force", "Replace FILE if it exists.")] = False,
) -> None:
    """Save the whole state of a running cluster to a file.

    The state is read from the first node of --cluster that answers. The file gets its name only after it was checked
    and loaded, so a file that exists can be restored.
    """
    with SnapshotWriter(file, replace=force) as writer:
        if data_dir is None:
            state, (cluster, datacenter, lineage) = _save_online(ctx, file, writer)
        else:
            state, (cluster, datacenter, lineage) = _save_left_behind(data_dir, file, writer)
        saved = writer.finish(cluster, datacenter, *state.position, lineage)
    _report(ctx, "saved to", file, saved, state)


Names = tuple[str, str, str]
"""The cluster, its datacenter, and its lineage."""


def _save_online(ctx: typer.Context, file: Path, writer: SnapshotWriter) -> tuple[StateMachine, Names]:
    """Writes the state of a running node."""
    options = settings(ctx)
    with options.client() as client:
        node, status = first_answer(client, options.endpoints())
        state = _download(client, node, file, writer)
    return state, (status.cluster, status.datacenter, status.lineage)


def _download(
    client: Client, node: str, file: Path, writer: SnapshotWriter, check_space: Callable[[int], None] | None = None
) -> StateMachine:
    """Writes a node's state and loads it. `check_space` gets the number of remaining bytes before each write."""
    backup = client.admin.save(endpoint=node, timeout_s=_SAVE_TIMEOUT_S)
    with progress("saving") as advance:
        for chunk in backup:
            if check_space is not None:
                check_space(max(len(chunk), backup.total_bytes - writer.size_bytes))
            writer.write(chunk)
            advance(writer.size_bytes, backup.total_bytes)
    state = _checked(writer.content(), writer.size_bytes, str(file))
    if backup.index and (backup.index, backup.term) != state.position:
        raise FailedPrecondition(
            f"the node announced the state after entry {backup.index} and sent that of {state.position.index}"
        )
    return state


def _save_left_behind(data_dir: Path, file: Path, writer: SnapshotWriter) -> tuple[StateMachine, Names]:
    """Writes the state from the disk of a stopped node: its snapshot, and all of the log after it."""
    from rocinante.server.node.restore import left_behind

    with ExitStack() as opened:
        with progress("reading") as advance:
            found = opened.enter_context(left_behind(data_dir, advance, file))
        if not found.caught_up:
            complain(
                "this node had started without data and had not caught up when it stopped: later writes are missing;"
                " save from another one if there is one"
            )
        if found.unconfirmed:
            complain(
                f"the last {found.unconfirmed} entries were not known to be committed on this node; they are saved,"
                " since a lost leader may have acknowledged them"
            )
        writer.write(found.head)
        with found.state.freeze() as frozen:
            for chunk in frozen.chunks():
                writer.write(chunk)
        identity = found.identity
        cluster = identity.cluster or format_id(identity.cluster_id)
        return found.state, (cluster, identity.datacenter, identity.lineage)


HistoryOption = Annotated[
    Path | None,
    option(
        "--history FILE",
        "The file that lists the backups written by this command (default: history.json in DIRECTORY).",
        parser=some_path,
    ),
]
MaxAgeOption = Annotated[
    float,
    option(
        "--max-age DURATION",
        "The age at which the last backup is overdue. It is recorded in the history, for the alert.",
        parser=duration(above_s=0),
    ),
]
MinFreeOption = Annotated[
    int | None,
    option(
        "--min-free-mib N",
        "Fail rather than leave less free space, in MiB (default: twice storage.diskReserveBytes of --config, and at "
        f"least {BACKUP_MIN_FREE_MIB}).",
        parser=whole(),
    ),
]


@verb(
    app,
    "backup",
    "rocinante snapshot backup /var/backups/rocinante",
    "rocinante snapshot backup /srv/backups --keep 48 --max-age 3h",
)
def backup(
    ctx: typer.Context,
    directory: Annotated[Path, argument("DIRECTORY", "The directory of the backups.", parser=some_path)],
    keep: Annotated[int, option("--keep N", "How many backups to keep.", parser=whole(1))] = BACKUP_KEEP,
    history: HistoryOption = None,
    max_age: MaxAgeOption = MAX_AGE_S,
    min_free_mib: MinFreeOption = None,
) -> None:
    """Save the state to a new file in a directory, verify it, and then delete old backups.

    rocinante-backup.timer runs this command. It needs a leader, and reads from a follower if one is up to date. It
    deletes only files that it wrote itself, and none after a failure.
    """
    options = settings(ctx)
    min_free_bytes = _default_min_free_bytes(options) if min_free_mib is None else min_free_mib * MIB
    with open_backups(directory, history, max_age, min_free_bytes) as backups:
        backups.check_space(0)
        with options.client() as client:
            node, status = _current_node(client, options)
            file = backups.new_file(status.cluster, status.datacenter)
            with SnapshotWriter(file) as writer:
                state = _download(client, node, file, writer, backups.check_space)
                saved = writer.finish(status.cluster, status.datacenter, *state.position, status.lineage)
        backups.add(file, saved)
        deleted = backups.prune(saved, keep)
    counts = _counts(state)
    lines = [f"saved to {_line(file, saved, counts)}", *(f"deleted {path}" for path in deleted)]
    answer(ctx, {"path": os.fspath(file), **asdict(saved), **counts, "deleted": deleted}, lines)


def _default_min_free_bytes(options: Settings) -> int:
    """Returns the free space that a node on the same disk needs, to accept writes and to take its own snapshots."""
    from rocinante.config import load_config

    reserve = 0 if options.config is None else load_config(options.config)[0].storage.disk_reserve_bytes
    return max(2 * reserve, BACKUP_MIN_FREE_MIB * MIB)


def _current_node(client: Client, options: Settings) -> tuple[str, Status]:
    """Chooses a node that has applied everything committed so far, a follower if possible. A node that is cut off or
    catching up would return old data. Raises Unavailable if no leader responds in time."""
    endpoints, deadline = options.endpoints(), time.monotonic() + options.patience_s
    while True:
        _, seen = first_answer(client, endpoints)
        members = [*endpoints, *(peer.endpoint for peer in seen.peers if peer.endpoint not in endpoints)]
        responses = dict(_statuses(client, members))
        if leaders := [(node, status) for node, status in responses.items() if status.role == "leader"]:
            break
        if time.monotonic() >= deadline:
            raise Unavailable(f"{seen.cluster}/{seen.datacenter} has no leader, so no backup was taken")
        time.sleep(BACKUP_LEADER_POLL_S)
    node, leader = max(leaders, key=lambda found: found[1].term)
    for follower, status in _statuses(client, list(responses)):
        if status.role == "follower" and status.cluster_id == leader.cluster_id and status.applied >= leader.commit:
            return follower, status
    return node, leader


def _statuses(client: Client, endpoints: Sequence[str]) -> Iterator[tuple[str, Status]]:
    """Yields the status of each node that responds."""
    for endpoint in endpoints:
        with suppress(Unavailable):
            yield endpoint, client.cluster.status(endpoint, timeout_s=CLIENT_TRY_TIMEOUT_S)


@verb(app, "verify", "rocinante snapshot verify backup.snap", cls=OutputCommand)
def verify(ctx: typer.Context, file: FileArgument) -> None:
    """Check whether a saved file is complete, and whether a cluster can be restored from it. This needs no cluster."""
    saved = read_header(file)
    state = _checked(read_content(file, saved), saved.bytes, str(file), saved)
    _report(ctx, "whole:", file, saved, state)


OnlyOption = Annotated[
    str | None,
    option("--name NAME", "Make only this controller's directory (default: one for each controller, on this host)."),
]
LineageOption = Annotated[
    str | None,
    option(
        "--lineage WORD",
        "A new word for this restore, the same on all hosts. It keeps nodes of the old cluster out. "
        "Needed with --name.",
    ),
]
NewDirectoryOption = Annotated[
    Path | None,
    option(
        "--data-dir DIR",
        "With --name, the directory to make; otherwise the directory in which all are made. Default: "
        "where the nodes look for their data.",
        parser=some_path,
    ),
]
SkipOption = Annotated[
    int,
    option(
        "--skip N",
        "How many revisions and log indexes to skip. Must be more than the old cluster made after the "
        "save, so that none is used twice.",
        min=0,
        max=2**62,
    ),
]


@verb(
    app,
    "restore",
    "rocinante snapshot restore backup.snap --config cluster.yaml --name node1 --lineage 2026-11-23",
    "rocinante snapshot restore backup.snap --config cluster.yaml",
    cls=OutputCommand,
)
def restore(
    ctx: typer.Context,
    file: FileArgument,
    config: Annotated[Path, option("--config FILE", "The YAML of the new cluster.")],
    name: OnlyOption = None,
    lineage: LineageOption = None,
    data_dir: NewDirectoryOption = None,
    skip: SkipOption = RESTORE_SKIP,
    force: Annotated[bool, option("--force", "Move an existing data directory aside. It is never deleted.")] = False,
) -> None:
    """Make the data directories of a new cluster from a saved file.

    Run the same command, with the same --lineage, on each host, before you start any node. The new cluster has the
    members of the YAML; they may differ from those of the old cluster. It refuses nodes with data of the old
    cluster, or of a restore with another --lineage.
    """
    from rocinante.server.node.restore import keys_beside, make_directories

    saved = read_header(file)
    found, chosen = _chosen(config, name)
    word = _check_lineage(lineage, saved, alone=name is None or len(found.controllers) == 1)
    if saved.datacenter != found.datacenter:
        raise FailedPrecondition(
            f"{file} is of datacenter {saved.datacenter!r}, which owns its flows; {config} says {found.datacenter!r}:"
            f" set datacenter: {saved.datacenter} there"
        )
    directories = {controller: _directory(found, controller, data_dir, name) for controller in chosen}
    if not force:
        _check_free(directories.values())
    with keys_beside(directories[chosen[0]]) as keys:
        state = _checked(read_content(file, saved), saved.bytes, str(file), saved, keys)
        counted = _counts(state)
        state.skip(skip, skip)
        moved = make_directories(directories, found, state, word)
    cluster_id = format_id(found.cluster_id(word))
    paths, asides = (list(map(os.fspath, some)) for some in (directories.values(), moved))
    document = {"paths": paths, "moved": asides, **asdict(saved), **counted, "lineage": word, "cluster_id": cluster_id}
    lines = [f"the old directory was moved to {path}" for path in moved]
    lines += [f"restored to {_line(path, saved, counted)}" for path in directories.values()]
    lines.append(f"the new cluster is {cluster_id}, lineage {word}: it refuses the nodes of other clusters")
    answer(ctx, document, lines)


def _chosen(config: Path, name: str | None) -> tuple[ClusterConfig, tuple[Controller, ...]]:
    """The cluster, and the controllers whose directories are to be made."""
    from rocinante.config import StorageEngine, load_config

    found, _ = load_config(config)
    if found.storage.engine is StorageEngine.MEMORY:
        raise ConfigError(
            [f"{config}: cluster.storage.engine: memory keeps nothing on disk, so nothing can be restored"]
        )
    if name is None:
        return found, found.controllers
    controller = found.controller(name)
    if controller is None:
        known = ", ".join(str(controller.name) for controller in found.controllers)
        raise NotFound(f"{config} has no controller {name!r}; there are {known}")
    return found, (controller,)


def _check_lineage(lineage: str | None, saved: SavedSnapshot, *, alone: bool) -> str:
    """The word that distinguishes the new cluster from earlier ones with its name. `alone`: all directories are made on
    this host, so no other host needs the word."""
    today = time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
    if lineage is None:
        if not alone:
            raise InvalidArgument(
                "--lineage",
                f"is missing: choose a word that this cluster never had, and use it for every node of it, such as"
                f" --lineage {today}",
            )
        return f"{today}-{secrets.token_hex(2)}"
    if not _LINEAGE.fullmatch(lineage):
        raise InvalidArgument(
            "--lineage", f"{lineage[:80]!r} is not 1 to {LINEAGE_CHARACTERS_MAX} letters, digits and . _ : -"
        )
    if lineage == saved.lineage:
        raise InvalidArgument(
            "--lineage", f"{lineage!r} is that of the cluster that was saved: its nodes could mix in; choose another"
        )
    return lineage


def _directory(config: ClusterConfig, controller: Controller, data_dir: Path | None, name: str | None) -> Path:
    """The directory in which the node will look for its data."""
    from rocinante.server.node.persistence.data_directory import place_to_restore

    if data_dir is not None and name is not None:
        return data_dir.absolute()
    return place_to_restore(config, controller, data_dir)


def _check_free(directories: Iterable[Path]) -> None:
    from rocinante.server.node.restore import is_free

    for directory in directories:
        if not is_free(directory):
            raise FailedPrecondition(
                f"{directory} is not empty: a restore makes a new directory; say --force to have it moved aside"
            )


def _checked(
    chunks: Iterable[bytes], total: int, where: str, saved: SavedSnapshot | None = None, keys: KeySource | None = None
) -> StateMachine:
    """Loads the state from a snapshot's content, as a node would, and compares it with the header. `keys`: where its
    keys go; None: they are only counted."""
    from rocinante.server.node.restore import state_of
    from rocinante.state.kv.backend import PASSING

    with progress("checking") as advance:
        state = state_of(_counted(chunks, total, advance), where, keys or PASSING)
    if saved is not None and (saved.index, saved.term) != state.position:
        raise FailedPrecondition(
            f"{where}: the header says entry {saved.index}, the state is that of {state.position.index}; use another"
            " copy"
        )
    return state


def _counted(chunks: Iterable[bytes], total: int, advance: Callable[[int, int], None]) -> Iterator[bytes]:
    done = 0
    for chunk in chunks:
        done += len(chunk)
        advance(done, total)
        yield chunk


def _counts(state: StateMachine) -> dict[str, int]:
    return {
        "keys": state.keys_count(),
        "flows": state.flows_count(),
        "sticks": state.sticks_count(),
        "revision": state.revision,
    }


def _line(path: Path, saved: SavedSnapshot, counts: dict[str, int]) -> str:
    sticks = f" {counts['sticks']} entries of stick tables," if counts["sticks"] else ""
    return (
        f"{path}: entry {saved.index} of term {saved.term}, {counts['keys']} keys, {counts['flows']} flows,"
        f"{sticks} {saved.bytes} bytes, digest {saved.digest[:16]}…"
    )


def _report(ctx: typer.Context, done: str, path: Path, saved: SavedSnapshot, state: StateMachine) -> None:
    counts = _counts(state)
    answer(ctx, {"path": os.fspath(path), **asdict(saved), **counts}, f"{done} {_line(path, saved, counts)}")
