---
argument_specs:
  main:
    short_description: Waits until the node's datacenter is healthy, and fails on timeout
    description:
      - Healthy means that all members respond, are ready, agree on one leader, have caught up and have no alarms.
      - Sets C(gate_leader) to the leader's name and C(gate_rules) to the cluster version.
    options:
      gate_lag_max:
        type: int
        default: 2000
        description: The maximum number of entries by which a node's applied index may lag behind the highest commit index.
      gate_patience_s:
        type: int
        default: 120
        description: How long to wait for the cluster to become healthy, in seconds.
      gate_spare:
        type: bool
        default: false
        description: Whether the cluster must be able to lose one node and keep its quorum. Used before a node is stopped.
      gate_except:
        type: list
        elements: str
        default: []
        description: Hosts to ignore, because they are being added or removed, or are down.
      gate_allow_alarms:
        type: bool
        default: false
        description: Whether a datacenter with alarms counts as healthy. For changes that restart no node.
      gate_majority:
        type: bool
        default: false
        description: >-
          Whether nodes that do not serve are ignored too, provided that a majority remains. Sets C(gate_down) to the
          ignored hosts, for C(gate_except) of later checks.
