"""Implements `rocinante pod`, which runs a node as a pod of a Kubernetes StatefulSet.

pod           the supervisor process that starts, monitors and stops the node
membership    adds the node to the cluster, promotes it and removes it
stateful_set  queries the Kubernetes API
pod_config    generates the configuration of a pod that the cluster YAML does not list
node_client   connects to nodes with this node's token and certificate
"""

from rocinante.kubernetes.membership import PodMembership
from rocinante.kubernetes.node_client import NodeClient
from rocinante.kubernetes.pod import PodSupervisor
from rocinante.kubernetes.pod_config import add_nodes_to_yaml, find_unlisted_pods
from rocinante.kubernetes.stateful_set import StatefulSetClient

__all__ = [
    "NodeClient",
    "PodMembership",
    "PodSupervisor",
    "StatefulSetClient",
    "add_nodes_to_yaml",
    "find_unlisted_pods",
]
