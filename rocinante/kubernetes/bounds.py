"""Limits of a pod's life, with their units."""

from typing import Final

ASK_S: Final = 3.0
"""For one answer of a node, or of the Kubernetes API."""
LOOK_S: Final = 1.0
"""Between two looks at the members while this node joins …"""
SETTLED_LOOK_S: Final = 5.0
"""… and once it is a voter."""
LEAVE_S: Final = 60.0
"""How long a node that is scaled away tries to leave the cluster. The pod's terminationGracePeriodSeconds must be
longer, by LEFT_S and STOP_S."""
LEFT_S: Final = 15.0
"""How long a node that has left goes on until the others know it."""
SILENT_MS: Final = 10_000
"""A member beyond the replicas that was silent for so long has not left by itself: its pod was killed."""
ANSWER_BYTES_MAX: Final = 4 << 20
"""An answer of the Kubernetes API; a StatefulSet has some KiB."""
STOP_S: Final = 45.0
"""For the node to stop before it is started again, as TimeoutStopSec of the systemd unit."""
