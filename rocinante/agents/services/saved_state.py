"""Keeps the agent's sessions, unconfirmed writes and backend addresses in its state directory, in LevelDB.

    header                 JSON: the format, and the endpoints of the cluster
    applied                exists once a kernel balancer has derived its rules from this state
    callers                JSON: the owners of the proxy's sockets (agents/proxy_sockets.py)
    SERVICE/backends       JSON: `SavedBackends`, without its `sources`
    SERVICE/sources        JSON: those sources
    SERVICE/record/FLOW    the origin, a zero byte, and the encoded value of a mirrored flow, or else of a used one
    SERVICE/history        the history tokens of the records, by which the affinity detects a loss of data
    SERVICE/write/FLOW     an unconfirmed write, encoded by the affinity
    SERVICE/fallback       exists once the service's proxy has had a fallback, and has its listener
    SERVICE/foreign        exists while the service's proxy is in another network namespace
    SERVICE/leases         the Unix time at which the last lease ends
    SERVICE/holds          JSON: the sessions that connections hold, from a clean stop until the next start
    SERVICE/requests       JSON: the requests after that, which are saved last

No record is loaded at startup, so a restart takes the same time for any number of sessions. Each change
reaches the kernel at once and survives a crash of the agent; a power failure can lose the most recent ones.

The cluster remains the authority. A database that cannot be used is therefore set aside, and never stops the agent."""

import fcntl
import json
import logging
import os
import shutil
import threading
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import plyvel

from rocinante.agents.errors import AgentError
from rocinante.client.affinity.stored import StoredAssignment, parse_stored
from rocinante.flows.value import times_ms
from rocinante.limits import KIB

log = logging.getLogger(__name__)
_FORMAT: Final = 1
_HEADER_KEY: Final = b"header"
_APPLIED_KEY: Final = b"applied"
_CALLERS_KEY: Final = b"callers"
_BATCH_RECORDS: Final = 256
"""Number of records per batch of a bulk operation, during which other threads wait."""
_WRITE_BUFFER_BYTES: Final = 1024 * KIB
"""Limits the log that LevelDB replays at startup."""


class SavedBackends(NamedTuple):
    addresses: dict[str, list[str]]
    """The last addresses of each host name."""
    up: list[str]
    closed: Collection[str] = ()
    disabled: Collection[str] = ()
    awaited: Collection[str] = ()
    sources: Mapping[str, str] = frozendict()
    """The entry of the file from which each backend came, so that a restart notices what has been removed."""


class StateDatabase:
    """The database of all services. Thread-safe. Before `open` and after an error, it is empty and ignores changes."""

    def __init__(self) -> None:
        self.problem = ""
        self.lock = threading.RLock()
        self._path = Path()
        self._db: Any = None
        self._directory_fd: int | None = None
        self._endpoints: list[str] = []

    @property
    def is_open(self) -> bool:
        return self._db is not None

    def open(self, directory: Path, endpoints: Collection[str]) -> None:
        """Opens or creates the database of the cluster at `endpoints`. Raises AgentError for an unusable directory."""
        self._path = directory / "sessions"
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._directory_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
            fcntl.flock(self._directory_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise AgentError(f"--state-dir {directory} is in use: give each agent its own directory") from None
        except OSError as error:
            raise AgentError(f"--state-dir {directory}: {error.strerror}") from None
        if self._path.exists() and (cause := self._open_existing(endpoints)):
            log.warning("ignoring the saved sessions in %s: %s; %s", self._path, cause, self._set_aside())
        if self._db is None:
            try:
                self._db = self._open_leveldb(create=True)
            except plyvel.Error as error:
                self._fail(error)
        self.save_endpoints(endpoints)

    def _open_existing(self, endpoints: Collection[str]) -> str:
        """Returns why the database cannot be used, or ""."""
        try:
            self._db = self._open_leveldb(create=False)
            header = json.loads(self._db.get(_HEADER_KEY, b"", verify_checksums=True))
            if header["format"] != _FORMAT:
                return f"they have format {header['format']}, but this release reads format {_FORMAT}"
            if set(endpoints).isdisjoint(header["endpoints"]):
                return f"they belong to another cluster, at {', '.join(header['endpoints'])}"
        except plyvel.Error as error:
            return f"they are damaged or unreadable ({_describe_error(error)})"
        except ValueError, LookupError, TypeError:
            return "they are damaged, or belong to another program"
        return ""

    def _open_leveldb(self, *, create: bool) -> Any:
        return plyvel.DB(
            str(self._path), create_if_missing=create, paranoid_checks=True, write_buffer_size=_WRITE_BUFFER_BYTES
        )

    def _set_aside(self) -> str:
        """Closes and renames the database. Returns a description of the result."""
        self._close_leveldb()
        target = self._path.with_suffix(".rejected")
        shutil.rmtree(target, ignore_errors=True)
        try:
            self._path.replace(target)
        except OSError as error:
            return f"cannot rename the directory: {error.strerror}"
        return f"renamed the directory to {target.name}"

    def _fail(self, error: Exception) -> None:
        """Stops saving. The database now misses changes, so the next process must not use it."""
        self.problem = f"sessions are no longer saved ({_describe_error(error)}): check the disk and restart the agent"
        log.warning("%s; %s", self.problem, self._set_aside())

    def save_endpoints(self, endpoints: Collection[str]) -> None:
        if sorted(endpoints) != self._endpoints:
            self._endpoints = sorted(endpoints)
            self.write([(_HEADER_KEY, json.dumps({"format": _FORMAT, "endpoints": self._endpoints}).encode())])

    @property
    def describes_rules(self) -> bool:
        """Whether the saved states are at least as new as the rules in the kernel."""
        return self.get(_APPLIED_KEY) is not None

    def mark_rules_applied(self) -> None:
        if not self.describes_rules:
            self.write([(_APPLIED_KEY, b"")])

    def load_callers(self) -> Mapping[str, Any] | None:
        document: Mapping[str, Any] | None = json.loads(self.get(_CALLERS_KEY) or b"null")
        return document

    def save_callers(self, document: Mapping[str, Any] | None) -> None:
        if (data := json.dumps(document).encode()) != self.get(_CALLERS_KEY):
            self.write([(_CALLERS_KEY, data)])

    def get(self, key: bytes) -> bytes | None:
        return self._run(lambda: self._db.get(key, verify_checksums=True))

    def scan(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the entries below a prefix, without the prefix."""
        start = prefix

        def read_batch() -> list[tuple[bytes, bytes]]:
            entries: list[tuple[bytes, bytes]] = []
            # The ordinary iterator would skip a damaged block without an error.
            with closing(self._db.raw_iterator(verify_checksums=True)) as cursor:
                cursor.seek(start)
                while len(entries) < _BATCH_RECORDS and cursor.valid() and cursor.key().startswith(prefix):
                    entries.append(cursor.item())
                    cursor.next()
            return entries

        while batch := self._run(read_batch):
            yield from ((key.removeprefix(prefix), value) for key, value in batch)
            start = batch[-1][0] + b"\0"

    def write(self, changes: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Writes entries atomically. None deletes one."""

        def write_batch() -> None:
            with self._db.write_batch() as batch:
                for key, value in changes:
                    if value is None:
                        batch.delete(key)
                    else:
                        batch.put(key, value)

        self._run(write_batch)

    def _run[T](self, operation: Callable[[], T]) -> T | None:
        with self.lock:
            try:
                return None if self._db is None else operation()
            except plyvel.Error as error:
                self._fail(error)
                return None

    def _close_leveldb(self) -> None:
        if self._db is not None:
            self._db.close()
            self._db = None

    def close(self) -> None:
        with self.lock:
            self._close_leveldb()
            if self._directory_fd is not None:
                os.close(self._directory_fd)
                self._directory_fd = None


class ServiceState:
    """The saved state of one service. Implements `AffinityStateStore`."""

    def __init__(self, database: StateDatabase, service: str) -> None:
        self._database = database
        self._prefix = f"{service}/".encode()
        self._records = self._prefix + b"record/"
        self._writes = self._prefix + b"write/"
        self._replace_lock = threading.Lock()
        self._changed_keys: set[bytes] | None = None
        """The records that have changed since `replace_records` began."""

    @property
    def is_enabled(self) -> bool:
        return self._database.is_open

    def load_backends(self) -> SavedBackends | None:
        data = self._database.get(self._prefix + b"backends")
        sources = json.loads(self._database.get(self._prefix + b"sources") or b"{}")
        return SavedBackends(**json.loads(data), sources=sources) if data else None

    def save_backends(self, backends: SavedBackends) -> None:
        fields = backends._asdict()
        documents = {b"sources": dict(fields.pop("sources")), b"backends": fields}
        self._database.write((self._prefix + key, json.dumps(value).encode()) for key, value in documents.items())

    def load_foreign_proxy(self) -> bool:
        return self._database.get(self._prefix + b"foreign") is not None

    def save_foreign_proxy(self, exists: bool) -> None:
        self._database.write([(self._prefix + b"foreign", b"" if exists else None)])

    def load_fallback(self) -> bytes | None:
        return self._database.get(self._prefix + b"fallback")

    def save_fallback(self, listener: bytes) -> None:
        self._database.write([(self._prefix + b"fallback", listener)])

    def load_lease_end(self) -> int:
        return int(self._database.get(self._prefix + b"leases") or 0)

    def save_lease_end(self, end_s: int) -> bool:
        """Returns whether the next process will find it."""
        self._database.write([(self._prefix + b"leases", b"%d" % end_s)])
        return self.is_enabled

    def save_holds(self, document: Mapping[str, Any]) -> None:
        self._database.write([(self._prefix + b"holds", json.dumps(document).encode())])

    def save_last_requests(self, document: Mapping[str, Any]) -> None:
        self._database.write([(self._prefix + b"requests", json.dumps(document).encode())])

    def take_holds(self) -> list[Mapping[str, Any] | None]:
        """Returns the saved holds and last requests. Deletes them, because they would be outdated after a crash."""
        keys = self._prefix + b"holds", self._prefix + b"requests"
        documents = [json.loads(self._database.get(key) or b"null") for key in keys]
        self._database.write((key, None) for key in keys)
        return documents

    def load_writes(self) -> Iterable[tuple[bytes, bytes]]:
        return list(self._database.scan(self._writes))

    def save_write(self, key: bytes, data: bytes | None) -> None:
        self._database.write([(self._writes + key, data)])

    def find_record(self, key: bytes) -> StoredAssignment | None:
        if (data := self._database.get(self._records + key)) is None:
            return None
        return _decode_record(key, data)

    def iter_records(self) -> Iterable[StoredAssignment]:
        return filter(None, (_decode_record(key, data) for key, data in self._database.scan(self._records)))

    def load_history(self) -> bytes:
        return self._database.get(self._prefix + b"history") or b""

    def save_history(self, tokens: bytes) -> None:
        self._database.write([(self._prefix + b"history", tokens)])

    def save_records(self, changes: Iterable[tuple[bytes, StoredAssignment | None]]) -> None:
        encoded = {key: record and _encode_record(record) for key, record in changes}
        with self._database.lock:
            if self._changed_keys is not None:
                self._changed_keys.update(encoded)
            self._database.write((self._records + key, value) for key, value in encoded.items())

    def replace_records(self, records: Iterable[StoredAssignment], is_canceled: Callable[[], bool]) -> bool:
        with self._replace_lock:
            changed = self._changed_keys = set()
            try:
                for batch in self._iter_differences(records):
                    with self._database.lock:
                        if is_canceled() or not self.is_enabled:
                            return False
                        if changes := [(self._records + key, value) for key, value in batch if key not in changed]:
                            self._database.write(changes)
                    time.sleep(0)  # lets the event loop serve requests
                return not is_canceled()
            finally:
                with self._database.lock:
                    self._changed_keys = None

    def _iter_differences(self, records: Iterable[StoredAssignment]) -> Iterator[list[tuple[bytes, bytes | None]]]:
        """Yields the necessary changes after each small step, even if there are none, so that the caller can stop."""
        saved: dict[bytes, bytes] = {}
        for entries in _split(self._database.scan(self._records)):
            saved.update(entries)
            yield []
        for batch in _split(records):
            encoded = ((record.key, _encode_record(record)) for record in batch)
            yield [(key, value) for key, value in encoded if value != saved.pop(key, None)]
        for keys in _split(saved):
            yield [(key, None) for key in keys]

    def remove_expired_records(self, now_ms: int) -> None:
        for number, (key, data) in enumerate(self._database.scan(self._records)):
            deadline_ms, _ = times_ms(data.partition(b"\0")[2])
            if 0 < deadline_ms <= now_ms:
                with self._database.lock:
                    if self._database.get(self._records + key) == data:  # it may have been renewed since the scan
                        self._database.write([(self._records + key, None)])
            if number % _BATCH_RECORDS == 0:
                time.sleep(0)  # lets the event loop serve requests

    def delete(self) -> None:
        self._database.write([(self._prefix + key, None) for key, _ in self._database.scan(self._prefix)])


def _split[T](items: Iterable[T]) -> Iterator[list[T]]:
    remaining = iter(items)
    while batch := list(islice(remaining, _BATCH_RECORDS)):
        yield batch


def _encode_record(record: StoredAssignment) -> bytes:
    return record.origin.encode() + b"\0" + record.value


def _decode_record(key: bytes, data: bytes) -> StoredAssignment | None:
    origin, _, value = data.partition(b"\0")
    return parse_stored(origin.decode(), key, value)


def _describe_error(error: Exception) -> str:
    message = error.args[0]
    return message.decode(errors="replace") if isinstance(message, bytes) else str(message)
