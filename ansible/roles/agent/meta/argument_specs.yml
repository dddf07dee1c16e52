---
argument_specs:
  main:
    short_description: Prepares a host for an agent, and installs the access token that its agents share
    description:
      - The gateway, director, balancer, ratelimit and affinity roles run this role first.
      - A host without a node gets the package, the cluster configuration file and the CA of its datacenter.
    options:
      agent_token:
        type: str
        no_log: true
        default: ""
        description: >-
          The access token that the host's agents and sniffers present if the nodes require one. It is written to
          /etc/rocinante/agents.env. If empty, the role removes a token that it wrote earlier, but keeps one that was
          written manually.
      agent_before_tasks:
        type: str
        default: ""
        description: A task file that runs for a host before its agents restart or its proxy reloads.
      agent_after_tasks:
        type: str
        default: ""
        description: A task file that runs afterwards, once the host works again.
      agent_replace_files:
        type: list
        elements: str
        default: []
        description: The handwritten files of keepalived, BIRD or a proxy that the roles may replace. They keep a copy of each.
      agent_allow_outage:
        type: bool
        default: false
        description: >-
          Whether a change may leave a working service without a backend, remove a working address, or interrupt a gateway
          or director whose failover is unsafe, or whose evacuation or return has failed.
  start:
    short_description: Starts an agent, or restarts it if its package, its options or its token changed
    options:
      agent_unit:
        type: str
        required: true
        description: The agent's systemd unit.
  verify:
    short_description: Waits until the host's agents are connected, ready and on the expected version
    options:
      agent_timeout_s:
        type: int
        default: 120
        description: How long to wait for the agents of a host, in seconds.
  refresh:
    short_description: Updates the files of deployed agents, without restarting them
    options:
      agent_update_token:
        type: bool
        default: true
        description: Whether agent_token is written too.
      agent_removed_host:
        type: str
        default: ""
        description: A host of the inventory whose node was just removed.
