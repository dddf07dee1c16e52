"""Validates constraints across several options, such as unique node names and consistent timers."""

from collections.abc import Sequence
from typing import Final

from rocinante.config import model
from rocinante.config.parsers import ConfigDiagnostics, ConfigSection, format_spelling_hint
from rocinante.identity import format_endpoint

ELECTION_HEARTBEATS_MIN: Final = 5
"""Minimum number of heartbeat intervals per election timeout. With fewer, one lost packet or slow disk write would
depose the leader (Raft paper, section 5.6)."""


class UniquenessChecker:
    """Checks that each name and each endpoint is used only once, across gRPC and REST ports.

    Server IDs are derived from the endpoints, so they are then unique too."""

    def __init__(self, problems: ConfigDiagnostics) -> None:
        self._problems = problems
        self._names: dict[str, str] = {}
        self._endpoints: dict[str, str] = {}

    def check_name(self, item: ConfigSection, name: str) -> None:
        first_use = self._names.setdefault(name, item.path)
        if first_use != item.path:
            item.report_error("name", f"{name!r} is already the name of {first_use}, expected a unique name")

    def check_endpoint(self, item: ConfigSection, key: str, address: str, port: int) -> None:
        address_port = format_endpoint(address, port)
        key_path = item.key_path(key)
        first_use = self._endpoints.setdefault(address_port, key_path)
        if first_use != key_path:
            item.report_error(key, f"{address_port} is already used by {first_use}, expected a unique port")


def check_timers(cluster: ConfigSection, timers: model.TimerOptions, rotation: model.LeaderRotationOptions) -> None:
    """Reports timer and leader rotation settings that are inconsistent with each other."""
    if (section := cluster.get_section("timers")) is not None:
        if timers.heartbeat_ms < timers.tick_ms:
            section.report_error("heartbeatMs", f"{timers.heartbeat_ms} ms is less than a tick ({timers.tick_ms} ms)")
        election_ms_min = ELECTION_HEARTBEATS_MIN * timers.heartbeat_ms
        if timers.election_ms < election_ms_min:
            section.report_error(
                "electionMs",
                f"{timers.election_ms} ms is too short, expected at least {ELECTION_HEARTBEATS_MIN} heartbeats "
                f"({election_ms_min} ms)",
            )
    if (section := cluster.get_section("rotation")) is not None:
        if rotation.min_seconds > rotation.max_seconds:
            section.report_error(
                "minSeconds", f"{rotation.min_seconds} s is more than maxSeconds ({rotation.max_seconds} s)"
            )
        # A rotation must finish before the next one starts. The maximum election timeout is twice electionMs.
        if rotation.mode is not model.LeaderRotationMode.OFF and rotation.min_seconds * 1_000 < 2 * timers.election_ms:
            section.report_error(
                "minSeconds",
                f"{rotation.min_seconds} s is shorter than an election, expected at least twice electionMs "
                f"({2 * timers.election_ms} ms)",
            )


def check_datacenter_links(
    cluster: ConfigSection, options: model.DatacenterLinkOptions, local_name: str | None, remote_names: Sequence[str]
) -> None:
    """Checks that the relay option `via` names a remote datacenter, and warns if replication options are set without
    any remote datacenters."""
    section = cluster.get_section("links")
    if section is None:
        return
    via = options.via
    if via and via == local_name:
        section.report_error(
            "via", f"{via!r} is the local datacenter, expected an entry of datacenters, or no value for direct links"
        )
    elif via and via not in remote_names:
        known = f" ({', '.join(remote_names)}), expected one of them{format_spelling_hint(via, remote_names)}"
        section.report_error(
            "via",
            f"{via!r} is not listed in datacenters"
            + (known if remote_names else ": add it there with the addresses of its nodes"),
        )
    elif not remote_names and options != model.DatacenterLinkOptions():
        cluster.problems.warn(
            cluster.key_line("links"),
            cluster.key_path("links"),
            "has no effect without datacenters: list the remote datacenters there with the addresses of their nodes",
        )


def check_tls(cluster: ConfigSection, options: model.TlsOptions, grpc: model.GrpcOptions) -> None:
    """Checks that either all three TLS files are set or none, and that the gRPC transport supports the TLS options."""
    section = cluster.get_section("tls")
    if section is None:
        return
    missing = [key for key in ("authority", "certificate", "key") if getattr(options, key) == model.NO_FILE]
    if 0 < len(missing) < 3:
        section.report_error(
            missing[0], "is missing: TLS requires a CA certificate (authority), a certificate and its key"
        )
    if options.names and not missing:
        section.report_error("names", "applies only to certificates from the secret: add them to your own certificate")
    if options.plain and grpc.transport is model.GrpcTransport.GRPCIO:
        section.report_error(
            "plain",
            "grpc.transport: grpcio cannot serve TLS and plaintext on one port: use grpc.transport: "
            "lean during the migration",
        )


def warn_required_client_certificates(cluster: ConfigSection, config: model.ClusterConfig) -> None:
    if config.requires_client_certificates:
        cluster.problems.warn(
            cluster.key_line("grpc"),
            cluster.key_path("grpc"),
            "with grpcio and TLS, every gRPC client needs a certificate (--cert and --key): "
            "create them with `rocinante certificate client NAME`, or use transport: lean",
        )


def warn_missing_wwwroots(problems: ConfigDiagnostics, missing: dict[str, tuple[int, str]]) -> None:
    """Warns once for each missing `wwwroot` directory, even if several nodes use it."""
    for root, (line, path) in missing.items():
        problems.warn(line, path, f"{root} is not a directory on this host: serving the packaged web UI instead")


def warn_even_cluster_size(cluster: ConfigSection, voters: int) -> None:
    if voters % 2 == 0:
        cluster.problems.warn(
            cluster.key_line("controllers"),
            cluster.key_path("controllers"),
            f"{voters} nodes tolerate only {voters // 2 - 1} failed, the same as {voters - 1} nodes: use an odd number",
        )
