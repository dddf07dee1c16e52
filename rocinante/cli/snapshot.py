"""The `rocinante snapshot` commands, which save the cluster state to a file and restore a cluster from one."""

import os
import re
import secrets
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Final
lazy from collections.abc import Callable

import typer

from rocinante.cli import credentials
from rocinante.cli.backup_directory import open_backup_directory
from rocinante.cli.backup_secrets import (
    Files,
    SecretsSource,
    install_secrets,
    plan_secrets,
    provide_yaml,
    read_current_files,
)
from rocinante.cli.backup_source import BackupSource, select_backup_source
from rocinante.cli.common import (
    CliSettings,
    ClusterCliGroup,
    OfflineCliCommand,
    get_settings,
    parse_nonempty_path,
    print_result,
    subcommand,
)
from rocinante.cli.constants import (
    BACKUP_KEEP,
    BACKUP_MIN_FREE_MIB,
    LINEAGE_CHARACTERS_MAX,
    RESTORE_SKIP,
)
from rocinante.cli.help import argument, option
from rocinante.cli.output import exit_on_sigterm, print_error, progress_bar
from rocinante.cli.param_types import duration_parser, integer_parser
from rocinante.errors import ConfigError, FailedPrecondition, InvalidArgument, NotFound
from rocinante.formats.backup_history import MAX_AGE_S
from rocinante.formats.snapshot_file import SavedSnapshot, SnapshotWriter, read_content, read_header
from rocinante.identity import format_id
from rocinante.limits import MIB
lazy from rocinante.client import Client
lazy from rocinante.client.status_types import Status
lazy from rocinante.config import ClusterConfig, NodeConfig, StorageEngine, load_config
lazy from rocinante.server.node.persistence.data_directory import choose_restore_target
lazy from rocinante.server.node.restore import (
    choose_index_offset,
    create_data_directories,
    is_missing_or_empty,
    load_snapshot_state,
    open_stopped_node,
    temporary_key_store_factory,
)
lazy from rocinante.state.kv.backend import COUNT_ONLY, BackendFactory
lazy from rocinante.state.machine import StateMachine

_LACKS_SECRETS: Final = "the backup lacks the YAML, the secret and the callers"

app = typer.Typer(
    cls=ClusterCliGroup,
    help="Save, verify and restore snapshots of the cluster state, and manage periodic backups.",
    no_args_is_help=True,
)

_LINEAGE_PATTERN: Final = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._:-]{{0,{LINEAGE_CHARACTERS_MAX - 1}}}")
_SAVE_TIMEOUT_S: Final = 24 * 3600.0
"""Timeout for saving a snapshot. It is long because a node reads its keys from disk twice, at about 10,000 per second.
A dead node is detected by the connection instead."""
FileArgument = Annotated[Path, argument("FILE", "Snapshot file written by `snapshot save`.")]


@subcommand(
    app,
    "save",
    "rocinante snapshot save backup.snap",
    "rocinante snapshot save -c 127.0.0.1:35002 backup-$(date +%F).snap",
    "rocinante snapshot save last.snap --data-dir /var/lib/rocinante/node2",
)
def save_snapshot(
    ctx: typer.Context,
    file: Annotated[Path, argument("FILE", "File to write.")],
    data_dir: Annotated[
        Path | None,
        option(
            "--data-dir DIR",
            "Read the data directory of a stopped node instead of a running cluster. "
            "Use this if the cluster has permanently lost its majority.",
            parser=parse_nonempty_path,
        ),
    ] = None,
    force: Annotated[bool, option("--force", "Overwrite FILE if it exists.")] = False,
) -> None:
    """Save a snapshot of a running cluster's state to a file.

    The file has every write that was acknowledged before the command started, so the cluster must have a leader. The
    state is read from a follower if possible. The file gets its final name only after it has been verified and loaded,
    so a file that exists can be restored.

    JSON output: `{path, cluster, datacenter, lineage, index, term, taken_ms, bytes, digest, keys, flows, sticks,
    revision}`."""
    with exit_on_sigterm(), SnapshotWriter(file, replace=force) as writer:
        if data_dir is None:
            state, (cluster, datacenter, lineage) = _save_from_running_node(ctx, file, writer)
        else:
            state, (cluster, datacenter, lineage) = _save_from_stopped_node(data_dir, file, writer)
        saved = writer.finish(cluster, datacenter, *state.position, lineage)
    _print_snapshot_summary(ctx, "saved to", file, saved, state)


SnapshotSource = tuple[str, str, str]
"""The cluster name, datacenter and lineage that identify the source of a snapshot."""


def _save_from_running_node(
    ctx: typer.Context, file: Path, writer: SnapshotWriter
) -> tuple[StateMachine, SnapshotSource]:
    """Downloads the state of a running node to `writer`. Returns the loaded state and its source."""
    cli_settings = get_settings(ctx)
    with cli_settings.connect() as client:
        source = select_backup_source(client, cli_settings)
        state = _download_snapshot(client, source, file, writer)
    status = source.status
    return state, (status.cluster, status.datacenter, status.lineage)


def _download_snapshot(
    client: Client,
    source: BackupSource,
    file: Path,
    writer: SnapshotWriter,
    check_space: Callable[[int], None] | None = None,
) -> StateMachine:
    """Downloads a node's snapshot to `writer` and loads it. `check_space` is called with the number of remaining bytes
    before each write."""
    backup = client.admin.save(endpoint=source.endpoint, timeout_s=_SAVE_TIMEOUT_S)
    with progress_bar("saving") as advance:
        for chunk in backup:
            if check_space is not None:
                check_space(max(len(chunk), backup.total_bytes - writer.size_bytes))
            writer.write(chunk)
            advance(writer.size_bytes, backup.total_bytes)
    state = _load_and_verify_state(writer.read_back(), writer.size_bytes, str(file))
    if backup.index and (backup.index, backup.term) != state.position:
        raise FailedPrecondition(
            f"the node announced a snapshot at log index {backup.index} but sent one at index {state.position.index}"
        )
    source.check_snapshot_index(state.position.index)
    return state


def _save_from_stopped_node(data_dir: Path, file: Path, writer: SnapshotWriter) -> tuple[StateMachine, SnapshotSource]:
    """Writes the state of a stopped node to `writer`, built from its snapshot and all subsequent log entries."""
    with ExitStack() as stack:
        with progress_bar("reading") as advance:
            stopped_node = stack.enter_context(open_stopped_node(data_dir, advance, file))
        if not stopped_node.caught_up:
            print_error(
                "this node started without data and stopped before it caught up, so recent writes are missing; "
                "save from another node if possible"
            )
        if stopped_node.unconfirmed_entries:
            print_error(
                f"this node did not know whether the last {stopped_node.unconfirmed_entries} entries were committed; "
                "they are included because the lost leader may have acknowledged them"
            )
        writer.write(stopped_node.snapshot_header)
        with stopped_node.state.freeze() as frozen:
            for chunk in frozen.chunks():
                writer.write(chunk)
        identity = stopped_node.identity
        cluster = identity.cluster or format_id(identity.cluster_id)
        return stopped_node.state, (cluster, identity.datacenter, identity.lineage)


HistoryOption = Annotated[
    Path | None,
    option(
        "--history FILE",
        "File that records the backups written by this command (default: history.json in DIRECTORY).",
        parser=parse_nonempty_path,
    ),
]
MaxAgeOption = Annotated[
    float,
    option(
        "--max-age DURATION",
        "Age at which the latest backup counts as overdue. It is recorded in the history file for alerting.",
        parser=duration_parser(above_s=0),
    ),
]
MinFreeOption = Annotated[
    int | None,
    option(
        "--min-free-mib N",
        "Minimum free space in MiB. The backup fails if it would leave less (default: "
        f"twice storage.diskReserveBytes from --config, and at least {BACKUP_MIN_FREE_MIB}).",
        parser=integer_parser(),
    ),
]


@subcommand(
    app,
    "backup",
    "rocinante snapshot backup /var/backups/rocinante",
    "rocinante snapshot backup /srv/backups --keep 48 --max-age 3h",
)
def create_backup(
    ctx: typer.Context,
    directory: Annotated[Path, argument("DIRECTORY", "Directory that holds the backups.", parser=parse_nonempty_path)],
    keep: Annotated[int, option("--keep N", "Number of backups to keep.", parser=integer_parser(1))] = BACKUP_KEEP,
    history: HistoryOption = None,
    max_age: MaxAgeOption = MAX_AGE_S,
    min_free_mib: MinFreeOption = None,
) -> None:
    """Save a new snapshot to a directory, verify it, and then delete old backups.

    rocinante-backup.timer runs this command. It reads the state as `snapshot save` does. It
    deletes only files that it wrote, and deletes no old backups after a failure.

    On a node's host, it also writes NAME.snap.secrets.tar with the YAML, the secret and the access file, so that the
    two files can rebuild the cluster. Keep the directory as private as the secret. If those files may be outdated, it
    saves only the data, and fails.

    JSON output: the fields of `snapshot save`, and `deleted` with the paths of pruned backups."""
    cli_settings = get_settings(ctx)
    min_free_bytes = _default_min_free_bytes(cli_settings) if min_free_mib is None else min_free_mib * MIB
    with open_backup_directory(directory, history, max_age, min_free_bytes) as backups:
        backups.check_free_space(0)
        with cli_settings.connect() as client:
            source = select_backup_source(client, cli_settings)
            status = source.status
            host_files, problem = _read_cluster_files(cli_settings, client.cluster.status(source.endpoint))
            file = backups.new_backup_path(status.cluster, status.datacenter)
            with exit_on_sigterm(), SnapshotWriter(file) as writer:
                state = _download_snapshot(client, source, file, writer, backups.check_free_space)
                saved = writer.finish(status.cluster, status.datacenter, *state.position, status.lineage)
        backups.add_backup(file, saved, host_files, lacks_secrets=bool(problem))
        deleted = backups.prune(saved, keep)
    counts = _count_snapshot_contents(state)
    lines = [f"saved to {_format_snapshot_summary(file, saved, counts)}", *(f"deleted {path}" for path in deleted)]
    print_result(ctx, {"path": os.fspath(file), **asdict(saved), **counts, "deleted": deleted}, lines)
    if problem:
        raise FailedPrecondition(f"{_LACKS_SECRETS}, so it cannot rebuild the cluster: {problem}")


def _read_cluster_files(cli_settings: CliSettings, status: Status) -> tuple[Files, str]:
    """Returns this host's YAML and secrets, or why it cannot. A host without the cluster's YAML has neither."""
    try:
        config = credentials.load_node_config(cli_settings.config)
        if config and (config.name, config.datacenter) == (status.cluster, status.datacenter):
            return read_current_files(cli_settings.config or credentials.LOCAL_CONFIG_FILE, config, status), ""
    except (ConfigError, FailedPrecondition, OSError) as error:
        return {}, str(error)
    print_error(f"warning: {_LACKS_SECRETS}: this host does not have the cluster's YAML")
    return {}, ""


def _default_min_free_bytes(cli_settings: CliSettings) -> int:
    """Returns the free space that a node on the same disk needs to accept writes and take its own snapshots."""
    reserve = 0 if cli_settings.config is None else load_config(cli_settings.config)[0].storage.disk_reserve_bytes
    return max(2 * reserve, BACKUP_MIN_FREE_MIB * MIB)


@subcommand(app, "verify", "rocinante snapshot verify backup.snap", cls=OfflineCliCommand)
def verify_snapshot(ctx: typer.Context, file: FileArgument) -> None:
    """Verify that a snapshot file is complete and can be restored. No running cluster is required.

    JSON output: the same as for `snapshot save`."""
    saved = read_header(file)
    state = _load_and_verify_state(read_content(file, saved), saved.bytes, str(file), saved)
    _print_snapshot_summary(ctx, "verified", file, saved, state)


NodeNameOption = Annotated[
    str | None,
    option("--name NAME", "Create only this node's data directory (default: one for every node, all on this host)."),
]
LineageOption = Annotated[
    str | None,
    option(
        "--lineage WORD",
        "New identifier for this restore, the same on all hosts. It prevents nodes of the old cluster from joining. "
        "Required with --name.",
    ),
]
NewDirectoryOption = Annotated[
    Path | None,
    option(
        "--data-dir DIR",
        "With --name, the data directory to create. Otherwise, the parent of all data directories. Default: "
        "the location where the nodes look for their data.",
        parser=parse_nonempty_path,
    ),
]
SkipOption = Annotated[
    int,
    option(
        "--skip N",
        "Number of revisions to skip. Must exceed the number that the old cluster used after the "
        "snapshot was saved, so that none is reused.",
        min=0,
        max=2**62,
    ),
]


@subcommand(
    app,
    "restore",
    "rocinante snapshot restore backup.snap --config cluster.yaml --name node1 --lineage 2026-11-23",
    "rocinante snapshot restore backup.snap --config cluster.yaml",
    cls=OfflineCliCommand,
)
def restore_snapshot(
    ctx: typer.Context,
    file: FileArgument,
    config: Annotated[Path, option("--config FILE", "Configuration file of the new cluster.")],
    name: NodeNameOption = None,
    lineage: LineageOption = None,
    data_dir: NewDirectoryOption = None,
    skip: SkipOption = RESTORE_SKIP,
    force: Annotated[bool, option("--force", "Move an existing data directory aside. It is never deleted.")] = False,
    secrets_source: Annotated[
        SecretsSource | None,
        option(
            "--secrets SOURCE",
            "backup: install the YAML, secret and callers from FILE.secrets.tar. host: keep this host's. Required only "
            "if the host's files would lock out the callers of the saved cluster.",
        ),
    ] = None,
) -> None:
    """Create the data directories of a new cluster from a snapshot file.

    Run this command with the same file and --lineage on every host before starting any node. The new cluster has the
    members listed in the configuration file, which may differ from those of the old cluster, and starts once all of
    them run. It rejects nodes with data from the old cluster, from another file or with a different --lineage.

    JSON output: the fields of `snapshot save` without `path`, and `{paths, moved, cluster_id}`. `lineage` is the new
    one."""
    saved = read_header(file)
    provide_yaml(config, file, saved, secrets_source)
    cluster_config, nodes = _select_nodes_to_restore(config, name)
    new_lineage = _resolve_lineage_id(
        lineage, saved, is_single_host=name is None or len(cluster_config.controllers) == 1
    )
    if saved.datacenter != cluster_config.datacenter:
        raise FailedPrecondition(
            f"{file} belongs to datacenter {saved.datacenter!r}, which owns its flows, but {config} specifies "
            f"{cluster_config.datacenter!r}: set datacenter: {saved.datacenter} in the configuration"
        )
    directories = {
        node_config: _resolve_data_directory(cluster_config, node_config, data_dir, name) for node_config in nodes
    }
    if not force:
        _check_directories_empty(directories.values())
    new_files = plan_secrets(config, cluster_config, file, saved, secrets_source)
    with temporary_key_store_factory(directories[nodes[0]]) as keys:
        state = _load_and_verify_state(read_content(file, saved), saved.bytes, str(file), saved, keys)
        counts = _count_snapshot_contents(state)
        if users := ", ".join(state.auth_store.users):
            print_error(f"warning: these etcd users get the passwords and roles that they had in the backup: {users}")
        install_secrets(config, cluster_config, new_files, new_lineage)
        state.advance_index_and_revision(skip + choose_index_offset(new_lineage), skip)
        moved = create_data_directories(directories, cluster_config, state, new_lineage, saved.digest)
    cluster_id = format_id(cluster_config.cluster_id(new_lineage))
    paths, moved_paths = (list(map(os.fspath, path_group)) for path_group in (directories.values(), moved))
    document = {
        "paths": paths,
        "moved": moved_paths,
        **asdict(saved),
        **counts,
        "lineage": new_lineage,
        "cluster_id": cluster_id,
    }
    lines = [f"moved the old directory to {path}" for path in moved]
    lines += [f"restored to {_format_snapshot_summary(path, saved, counts)}" for path in directories.values()]
    lines.append(f"the new cluster has ID {cluster_id} and lineage {new_lineage}; it rejects nodes of other clusters")
    print_result(ctx, document, lines)
    _warn_about_links(cluster_config)


def _warn_about_links(config: ClusterConfig) -> None:
    if config.datacenters:
        names = ", ".join(datacenter.name for datacenter in config.datacenters)
        print_error(
            f"warning: this cluster is linked with {names}. Once it starts, it receives every change since the backup, "
            "including deletions. To undo changes, stop and restore all datacenters. For a staging copy, change `name` "
            "and remove `datacenters` before the restore (docs/links.md#backups)"
        )


def _select_nodes_to_restore(config: Path, name: str | None) -> tuple[ClusterConfig, tuple[NodeConfig, ...]]:
    """Loads the cluster configuration and returns it with the nodes whose data directories will be created."""
    cluster_config, _ = load_config(config)
    if cluster_config.storage.engine is StorageEngine.MEMORY:
        raise ConfigError(
            [f"{config}: cluster.storage.engine: cannot restore to the memory engine, which stores nothing on disk"]
        )
    if name is None:
        return cluster_config, cluster_config.controllers
    node_config = cluster_config.find_node(name)
    if node_config is None:
        node_names = ", ".join(str(node_config.name) for node_config in cluster_config.controllers)
        raise NotFound(f"{config} has no node {name!r}; nodes: {node_names}")
    return cluster_config, (node_config,)


def _resolve_lineage_id(lineage: str | None, saved: SavedSnapshot, *, is_single_host: bool) -> str:
    """Validates or generates the lineage ID, a string that distinguishes a restored cluster from earlier clusters with
    the same name.

    A lineage is generated only if `is_single_host` is true, because then no other host needs to know it."""
    timestamp = time.strftime("%Y-%m-%dT%H%M%SZ", time.gmtime())
    if lineage is None:
        if not is_single_host:
            raise InvalidArgument(
                "--lineage",
                "is required: choose a value that this cluster has never used and pass it for every node, "
                f"such as --lineage {timestamp}",
            )
        return f"{timestamp}-{secrets.token_hex(2)}"
    if not _LINEAGE_PATTERN.fullmatch(lineage):
        raise InvalidArgument(
            "--lineage",
            f"must be 1 to {LINEAGE_CHARACTERS_MAX} letters, digits or . _ : - characters, got {lineage[:80]!r}",
        )
    if lineage == saved.lineage:
        raise InvalidArgument(
            "--lineage",
            f"{lineage!r} is the lineage of the saved cluster, whose nodes could then join: choose a different value",
        )
    return lineage


def _resolve_data_directory(
    config: ClusterConfig, node_config: NodeConfig, data_dir: Path | None, name: str | None
) -> Path:
    """Returns the directory in which a restored node will look for its data."""
    if data_dir is not None and name is not None:
        return data_dir.absolute()
    return choose_restore_target(config, node_config, data_dir)


def _check_directories_empty(directories: Iterable[Path]) -> None:
    for directory in directories:
        if not is_missing_or_empty(directory):
            raise FailedPrecondition(
                f"{directory} is not empty, and a restore creates a new directory: use --force to move it aside"
            )


def _load_and_verify_state(
    chunks: Iterable[bytes],
    total: int,
    source_name: str,
    saved: SavedSnapshot | None = None,
    keys: BackendFactory | None = None,
) -> StateMachine:
    """Loads a state machine from a snapshot's content, as a node would, and checks it against the header.

    `keys` creates the backend that stores the keys. If it is None, the keys are only counted."""
    with progress_bar("checking") as advance:
        state = load_snapshot_state(_iter_chunks_with_progress(chunks, total, advance), source_name, keys or COUNT_ONLY)
    if saved is not None and (saved.index, saved.term) != state.position:
        raise FailedPrecondition(
            f"{source_name}: the header has log index {saved.index}, but the state is at index {state.position.index}; "
            "use another copy"
        )
    return state


def _iter_chunks_with_progress(
    chunks: Iterable[bytes], total: int, advance: Callable[[int, int], None]
) -> Iterator[bytes]:
    bytes_read = 0
    for chunk in chunks:
        bytes_read += len(chunk)
        advance(bytes_read, total)
        yield chunk


def _count_snapshot_contents(state: StateMachine) -> dict[str, int]:
    return {
        "keys": state.keys_count(),
        "flows": sum(state.count_flows_by_origin(with_status=False).values()),
        "sticks": state.count_stick_entries(),
        "revision": state.revision,
    }


def _format_snapshot_summary(path: Path, saved: SavedSnapshot, counts: dict[str, int]) -> str:
    sticks = f" {counts['sticks']} stick table entries," if counts["sticks"] else ""
    return (
        f"{path}: index {saved.index}, term {saved.term}, {counts['keys']} keys, "
        f"{counts['flows']} flows,{sticks} {saved.bytes} bytes, digest {saved.digest[:16]}…"
    )


def _print_snapshot_summary(
    ctx: typer.Context, prefix: str, path: Path, saved: SavedSnapshot, state: StateMachine
) -> None:
    counts = _count_snapshot_contents(state)
    print_result(
        ctx,
        {"path": os.fspath(path), **asdict(saved), **counts},
        f"{prefix} {_format_snapshot_summary(path, saved, counts)}",
    )
