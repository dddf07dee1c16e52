"""The sniffer's connection to the cluster. It writes partial updates, which leave the fields set by load balancers
unchanged."""

from rocinante.agents.writer import ClientFlowCluster


class SnifferCluster(ClientFlowCluster):
    """Cluster connection that writes only the fields that the sniffer derives from captured packets."""

    written_fields = (
        "original", "tcp_state", "flags.seen_reply", "flags.assured", "deadline_ms",
        "packets_original", "bytes_original", "packets_reply", "bytes_reply",
    )  # fmt: skip
