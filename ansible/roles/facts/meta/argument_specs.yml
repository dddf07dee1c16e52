---
argument_specs:
  main:
    short_description: Gathers the facts about all nodes that the other roles use
    description:
      - Sets C(facts_nodes) on every host of the play to a list of the nodes of all datacenters, in inventory order
        (host, name, datacenter, address, port, rest, endpoint, and listen if the inventory sets it).
      - Sets C(facts_node) for the host itself, and C(facts_peers), the nodes of its datacenter, itself included.
      - Sets C(facts_has_name) if the host's address is a host name.
      - Rejects misspelled inventory variables and non-numeric ports.
      - Rejects a cluster name, datacenter, node name, address or gRPC port that differs from what the host has stored,
        in its data directory or, without one, in its YAML. Changes nothing.
    options:
      facts_group:
        type: str
        default: rocinante
        description: The inventory group that contains the nodes of all datacenters.
      facts_compare:
        type: bool
        default: true
        description: Whether the inventory is compared with the hosts. Otherwise no host is contacted.
      facts_all_hosts:
        type: bool
        default: false
        description: >-
          Whether reachable hosts outside the run are compared too. For playbooks that write the addresses of all nodes
          into the configuration file.
      facts_joining:
        type: str
        default: ""
        description: A host that is being added. Its stored identity is ignored, unless a node is enabled or running on it.
      facts_writes_config:
        type: bool
        default: "{{ facts_all_hosts }}"
        description: >-
          Whether the run writes the node's configuration. If the node's name resolves to a loopback address on its own
          host, C(listen) then gets the addresses to which the other nodes resolve it.
      facts_may_start_over:
        type: bool
        default: false
        description: >-
          Whether the stored identities are ignored in a datacenter whose cluster has never formed. The run must then
          include the membership role's C(start_over).
  inventory:
    short_description: Rejects the unedited example inventory, and reports agent groups without the prefix
    description: Contacts no host.
    options: {}
  controller:
    short_description: Verifies that the control machine's Python and Ansible are supported
    options: {}
  locate:
    short_description: Finds a file on the control machine, and sets C(facts_located) to its absolute path
    description: A relative path may be next to the playbook, next to the inventory or in the working directory.
    options:
      facts_locate_path:
        type: str
        required: true
        description: The path as the user gave it.
      facts_locate_variable:
        type: str
        required: true
        description: The variable to name in the error message.
      facts_locate_directories:
        type: list
        elements: str
        required: true
        description: Directories to search first.
  asker:
    short_description: Selects the host that runs commands against the cluster of its datacenter
    description:
      - Run after C(main). Sets C(facts_asker) to a host of the play whose node is enabled, because such a host has the
        CA certificate and an access token. Defaults to the first host of the datacenter.
    options: {}
  valid:
    short_description: Validates a file in check mode, as the task that writes it does in a real run
    description: Validation needs the command, so the file is accepted on a host where it is not installed.
    options:
      facts_valid_command:
        type: list
        elements: str
        required: true
        description: The validation command and its arguments. The file name is appended.
      facts_valid_text:
        type: str
        required: true
        description: The content of the file.
  whole:
    short_description: Verifies that the run includes all nodes that must change together
    description:
      - Run after C(main) and before any change.
      - Hosts that do not respond may be excluded from the run. Sets C(facts_absent) to them.
    options:
      facts_common:
        type: str
        required: true
        description: >-
          The inventory variable that is being changed. Nodes of other datacenters must be in the run if they have the
          same value.
      facts_playbook:
        type: str
        required: true
        description: The playbook to name in the error message.
  left_out:
    short_description: Names the nodes and the hosts of agents that the run has left out
    description: For your own playbooks, after C(main). Those of the collection name these hosts in their summary.
    options: {}
  probe:
    short_description: Finds the hosts that do not respond, without an error message
    description: Sets C(facts_down) of localhost to them. A host is probed once in a run.
    options:
      facts_probe_hosts:
        type: list
        elements: str
        required: true
        description: The hosts that may be down.
      facts_probe_timeout_s:
        type: int
        default: 10
        description: How long to wait for an SSH connection, in seconds.
