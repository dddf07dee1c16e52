---
argument_specs:
  main:
    short_description: Deploys the agent that shares HAProxy's stick tables
    description:
      - Does not manage HAProxy or its configuration. See docs/haproxy.md.
      - Fails unless the host's agents are connected and ready afterwards.
    options:
      balancer_listen:
        type: str
        default: 127.0.0.1:35010
        description: The address on which the agent listens for HAProxy. With the default, it also serves agent checks.
      balancer_sums:
        type: dict
        default: {}
        description: Maps each table with per-load-balancer entries to the table that holds their sum.
      balancer_options:
        type: str
        default: ""
        description: Additional options of `rocinante agent haproxy`.
