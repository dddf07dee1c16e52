"""Checks rules between several values: no two controllers alike, and timers that fit one another."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from rocinante.config import model
from rocinante.config.parsers import Problems, Section, did_you_mean
from rocinante.identity import endpoint

ELECTION_HEARTBEATS_MIN: Final = 5
"""Heartbeats that fit into an election timeout. With fewer, one lost packet or one slow disk write deposes a leader
(raft paper, section 5.6)."""


class Uniqueness:
    """Checks that each name and each endpoint, of gRPC and REST together, is used once. Server ids follow from the
    endpoints."""

    def __init__(self, problems: Problems) -> None:
        self._problems = problems
        self._names: dict[str, str] = {}
        self._endpoints: dict[str, str] = {}

    def name(self, item: Section, name: str) -> None:
        other = self._names.setdefault(name, item.path)
        if other != item.path:
            item.complain("name", f"{name!r} is already the name of {other}, expected one of its own")

    def endpoint(self, item: Section, key: str, address: str, port: int) -> None:
        place = endpoint(address, port)
        mine = item.path_of(key)
        other = self._endpoints.setdefault(place, mine)
        if other != mine:
            item.complain(key, f"{place} is already used by {other}, expected a port of its own")


def relations(cluster: Section, timers: model.Timers, rotation: model.Rotation) -> None:
    """Reports timers that cannot work together."""
    if (section := cluster.section("timers")) is not None:
        if timers.heartbeat_ms < timers.tick_ms:
            section.complain("heartbeatMs", f"{timers.heartbeat_ms} ms is less than a tick ({timers.tick_ms} ms)")
        least = ELECTION_HEARTBEATS_MIN * timers.heartbeat_ms
        if timers.election_ms < least:
            section.complain(
                "electionMs",
                f"{timers.election_ms} ms is too short, expected at least {ELECTION_HEARTBEATS_MIN} heartbeats "
                f"({least} ms)",
            )
    if (section := cluster.section("rotation")) is not None:
        if rotation.min_seconds > rotation.max_seconds:
            section.complain(
                "minSeconds", f"{rotation.min_seconds} s is more than maxSeconds ({rotation.max_seconds} s)"
            )
        # A rotation must end before the next one begins: the longest election timeout is twice electionMs.
        if rotation.mode is not model.RotationMode.OFF and rotation.min_seconds * 1_000 < 2 * timers.election_ms:
            section.complain(
                "minSeconds",
                f"{rotation.min_seconds} s is shorter than an election, expected at least twice electionMs "
                f"({2 * timers.election_ms} ms)",
            )


def links(cluster: Section, options: model.LinkOptions, own: str | None, others: Sequence[str]) -> None:
    """Checks that `via` is one of the other datacenters, and that there are others if there are options for links."""
    section = cluster.section("links")
    if section is None:
        return
    via = options.via
    if via and via == own:
        section.complain(
            "via", f"{via!r} is this datacenter, expected one of datacenters or nothing (each from itself)"
        )
    elif via and via not in others:
        known = f" ({', '.join(others)}), expected one of them{did_you_mean(via, others)}"
        section.complain(
            "via",
            f"{via!r} is none of datacenters"
            + (known if others else ": name it there, with the addresses of its controllers"),
        )
    elif not others and options != model.LinkOptions():
        cluster.problems.warn(
            cluster.line_of("links"),
            cluster.path_of("links"),
            "does nothing without datacenters: name the others there, with the addresses of their controllers",
        )


def tls(cluster: Section, options: model.TlsOptions, grpc: model.GrpcOptions) -> None:
    """Checks that all three files are named or none, and that gRPC's own library can do what is asked."""
    section = cluster.section("tls")
    if section is None:
        return
    missing = [key for key in ("authority", "certificate", "key") if getattr(options, key) == model.NO_FILE]
    if 0 < len(missing) < 3 or (missing and options.plain):
        section.complain(missing[0], "is missing: TLS needs an authority, a certificate and its key")
    if options.plain and grpc.transport is model.GrpcTransport.GRPCIO:
        section.complain(
            "plain",
            "gRPC's own library (grpc.transport: grpcio) cannot take TLS and plain text on one port: change over with "
            "the transport lean",
        )


def warn_wwwroots(problems: Problems, missing: dict[str, tuple[int, str]]) -> None:
    """Warns once for each missing directory, not for each controller."""
    for root, (line, path) in missing.items():
        problems.warn(line, path, f"{root} is not a directory on this host: the packaged page is served instead")


def warn_size(cluster: Section, voters: int) -> None:
    if voters % 2 == 0:
        cluster.problems.warn(
            cluster.line_of("controllers"),
            cluster.path_of("controllers"),
            f"{voters} controllers tolerate the failure of {voters // 2 - 1}, as {voters - 1} do: "
            "an odd number is better",
        )
