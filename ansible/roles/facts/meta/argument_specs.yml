---
argument_specs:
  main:
    short_description: What every role knows of all nodes
    description:
      - Sets C(facts_nodes) on every host of the play; a list of what is known of each node in all datacenters
        (host, name, datacenter, address, port, rest, endpoint, and listen where the inventory says it), in the order of
        the inventory.
      - Sets C(facts_node) for the host itself, and C(facts_peers), the nodes of its datacenter, itself included.
      - Sets C(facts_has_name) where the host's address is a host name.
      - Refuses variables of the inventory that are misspelt, and ports that are no numbers.
      - Refuses a cluster name, datacenter, node name, address or gRPC port that differs from what the host has stored,
        in its data directory or, without one, in its YAML. Changes nothing.
    options:
      facts_group:
        type: str
        default: rocinante
        description: Whose members are the nodes of all datacenters.
      facts_compare:
        type: bool
        default: true
        description: Whether the inventory is compared with the hosts. Otherwise no host is contacted.
      facts_all_hosts:
        type: bool
        default: false
        description: >-
          Whether the hosts that the run leaves out are compared too, if they can be reached. For playbooks that write the
          addresses of all nodes into the YAML.
      facts_joining:
        type: str
        default: ""
        description: A host that is being added. Its stored identity is ignored, unless a node is enabled or running on it.
  asker:
    short_description: Chooses the host that sends commands to the cluster of its datacenter
    description:
      - After the role itself. Sets C(facts_asker), a host of the play whose node is set up, as such a host has the
        authority and an access token. Where there is none it is the first host of the datacenter.
    options: {}
  valid:
    short_description: Refuses a file with mistakes in check mode, as the task that writes it does in a real run
    description: Only the program knows what is a mistake, so a host on which it is not installed accepts the file.
    options:
      facts_valid_command:
        type: list
        elements: str
        required: true
        description: The program and its arguments. The file is the last one.
      facts_valid_text:
        type: str
        required: true
        description: The content of the file.
  whole:
    short_description: Refuses a run that leaves out nodes which need the same at the same time
    description: After the role itself, and before anything is touched.
    options:
      facts_common:
        type: str
        required: true
        description: >-
          The variable of the inventory that is to change. Nodes of other datacenters have to be in the run where it has the
          same value for them.
      facts_playbook:
        type: str
        required: true
        description: The playbook, for the message.
