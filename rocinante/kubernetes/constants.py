"""Timeouts, intervals and size limits of the pod supervisor."""

from typing import Final

REQUEST_TIMEOUT_S: Final = 3.0
"""Timeout of one request to a node or to the Kubernetes API."""
POLL_INTERVAL_S: Final = 1.0
"""Interval between membership checks while this node is joining the cluster."""
VOTER_POLL_INTERVAL_S: Final = 5.0
"""Interval between membership checks once this node is a voter."""
LEAVE_TIMEOUT_S: Final = 60.0
"""How long a node keeps trying to leave the cluster when its pod is scaled down. The pod's
terminationGracePeriodSeconds must exceed this by `DRAIN_TIMEOUT_S` and `STOP_TIMEOUT_S`."""
DRAIN_TIMEOUT_S: Final = 15.0
"""How long a removed node keeps running so that the other nodes can learn of its removal."""
MEMBER_DEAD_MS: Final = 10_000
"""A member outside the StatefulSet's replica range that has been unresponsive for this long is assumed to have been
killed before it could leave."""
RESPONSE_BYTES_MAX: Final = 4 << 20
"""Maximum size of a Kubernetes API response. A StatefulSet takes a few KiB."""
STOP_TIMEOUT_S: Final = 45.0
"""How long the node may take to stop before it is killed, like TimeoutStopSec in the systemd unit."""
