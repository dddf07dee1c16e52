"""`rocinante pod`: a node as a pod of a Kubernetes StatefulSet.

pod           the process: starts the node, watches it, ends it
seat          the node's place among the members: joins, is promoted, leaves
stateful_set  what only the Kubernetes API knows
description   the YAML for a pod that the cluster's file does not name
asking        the node's own token and certificate
"""

from rocinante.kubernetes.membership import Seat
from rocinante.kubernetes.node_client import Asking
from rocinante.kubernetes.pod import Pod
from rocinante.kubernetes.pod_config import further_pods, with_controllers
from rocinante.kubernetes.stateful_set import StatefulSet

__all__ = ["Asking", "Pod", "Seat", "StatefulSet", "further_pods", "with_controllers"]
