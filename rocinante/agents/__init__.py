"""Agents that synchronize flows, stick tables or rate limit counters between a host and the cluster. They access the
cluster only through `rocinante.client`."""

__all__: list[str] = []
