---
argument_specs:
  main:
    short_description: Adds this host to the running cluster of its datacenter
    description: The node joins as a learner. Update and reload the other nodes, and then run the entry point promote.
    options: &options
      membership_host:
        type: str
        default: ""
        description: The host that is added or removed.
  promote:
    short_description: Promotes this host's learner to a voter once it has caught up
    description: Run after the entry point main, once every voter has loaded a configuration that lists the node.
    options: *options
  check:
    short_description: Verifies that the host is a member of its datacenter's cluster, if that is running
    description: Run on all hosts before any change.
    options: *options
  remove:
    short_description: Removes a host from the running cluster of this host's datacenter
    description: >-
      The host may be unreachable. Fails if the other nodes are unhealthy, or would not form a majority of the remaining
      members.
    options: *options
  start_over:
    short_description: Removes what a failed first deployment has left on the host
    description: Run if the facts role has found that the datacenter's cluster never formed.
    options: {}
