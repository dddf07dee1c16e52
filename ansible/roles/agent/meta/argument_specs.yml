---
argument_specs:
  main:
    short_description: Prepares a host for an agent, and installs the access token that its agents share
    description:
      - The gateway, director, balancer, ratelimit and affinity roles run this role first.
      - Requires the package and the cluster configuration file on the host, as on every node.
    options:
      agent_token:
        type: str
        no_log: true
        default: ""
        description: >-
          The access token that the host's agents and sniffers present if the nodes require one. It is written to
          /etc/rocinante/agents.env. If empty, the role removes a token that it wrote earlier, but keeps one that was
          written manually.
  start:
    short_description: Starts an agent, or restarts it if its options or its token changed
    options:
      agent_unit:
        type: str
        required: true
        description: The agent's systemd unit.
