"""Validates constraints across several options, such as unique node names and consistent timers."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from rocinante.config import model
from rocinante.config.parsers import Problems, Section, did_you_mean
from rocinante.identity import endpoint

ELECTION_HEARTBEATS_MIN: Final = 5
"""Minimum number of heartbeat intervals per election timeout. With fewer, one lost packet or slow disk write would
depose the leader (Raft paper, section 5.6)."""


class Uniqueness:
    """Checks that each name and each endpoint is used only once, across gRPC and REST ports.

    Server IDs are derived from the endpoints, so they are then unique too."""

    def __init__(self, problems: Problems) -> None:
        self._problems = problems
        self._names: dict[str, str] = {}
        self._endpoints: dict[str, str] = {}

    def name(self, item: Section, name: str) -> None:
        other = self._names.setdefault(name, item.path)
        if other != item.path:
            item.complain("name", f"{name!r} is already the name of {other}, expected a unique name")

    def endpoint(self, item: Section, key: str, address: str, port: int) -> None:
        place = endpoint(address, port)
        mine = item.path_of(key)
        other = self._endpoints.setdefault(place, mine)
        if other != mine:
            item.complain(key, f"{place} is already used by {other}, expected a unique port")


def relations(cluster: Section, timers: model.Timers, rotation: model.Rotation) -> None:
    """Reports timer and leader rotation settings that are inconsistent with each other."""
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
        # A rotation must finish before the next one starts. The maximum election timeout is twice electionMs.
        if rotation.mode is not model.RotationMode.OFF and rotation.min_seconds * 1_000 < 2 * timers.election_ms:
            section.complain(
                "minSeconds",
                f"{rotation.min_seconds} s is shorter than an election, expected at least twice electionMs "
                f"({2 * timers.election_ms} ms)",
            )


def links(cluster: Section, options: model.LinkOptions, own: str | None, others: Sequence[str]) -> None:
    """Checks that `via` names a remote datacenter, and warns if link options are set without any remote datacenters."""
    section = cluster.section("links")
    if section is None:
        return
    via = options.via
    if via and via == own:
        section.complain(
            "via", f"{via!r} is the local datacenter, expected an entry of datacenters, or no value for direct links"
        )
    elif via and via not in others:
        known = f" ({', '.join(others)}), expected one of them{did_you_mean(via, others)}"
        section.complain(
            "via",
            f"{via!r} is not listed in datacenters"
            + (known if others else ": add it there with the addresses of its nodes"),
        )
    elif not others and options != model.LinkOptions():
        cluster.problems.warn(
            cluster.line_of("links"),
            cluster.path_of("links"),
            "has no effect without datacenters: list the remote datacenters there with the addresses of their nodes",
        )


def tls(cluster: Section, options: model.TlsOptions, grpc: model.GrpcOptions) -> None:
    """Checks that either all three TLS files are set or none, and that the gRPC transport supports the TLS options."""
    section = cluster.section("tls")
    if section is None:
        return
    missing = [key for key in ("authority", "certificate", "key") if getattr(options, key) == model.NO_FILE]
    if 0 < len(missing) < 3 or (missing and options.plain):
        section.complain(missing[0], "is missing: TLS requires a CA certificate (authority), a certificate and its key")
    if options.plain and grpc.transport is model.GrpcTransport.GRPCIO:
        section.complain(
            "plain",
            "grpc.transport: grpcio cannot serve TLS and plaintext on one port: use grpc.transport: lean during the migration",
        )


def warn_wwwroots(problems: Problems, missing: dict[str, tuple[int, str]]) -> None:
    """Warns once for each missing `wwwroot` directory, even if several nodes use it."""
    for root, (line, path) in missing.items():
        problems.warn(line, path, f"{root} is not a directory on this host: serving the packaged web UI instead")


def warn_size(cluster: Section, voters: int) -> None:
    if voters % 2 == 0:
        cluster.problems.warn(
            cluster.line_of("controllers"),
            cluster.path_of("controllers"),
            f"{voters} nodes tolerate only {voters // 2 - 1} failed, the same as {voters - 1} nodes: use an odd number",
        )
