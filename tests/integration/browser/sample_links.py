"""A sample link status for the web UI tests."""

from rocinante.server.interfaces import LinkState, LinkView

DC2_LINK = LinkView(
    "dc2",
    "dc2",
    LinkState.LIVE,
    endpoint="192.0.2.20:35001",
    lag_ms=1240,
    lag_records=34,
    flows=5678,
    records_per_second=90.0,
    since_ms=7000,
    out_state=LinkState.LIVE,
    out_lag_ms=2510,
)
