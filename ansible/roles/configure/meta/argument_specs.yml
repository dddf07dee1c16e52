---
argument_specs:
  main:
    short_description: Writes the cluster's YAML, and starts a node that does not run
    description:
      - The YAML replaces the old one only after C(rocinante config check) found nothing wrong with it.
      - A node that runs is not restarted; C(configure_restart_needed) says whether it runs with older settings than the
        file has. Links and the nodes of other datacenters do not count, since a reload is enough for them, nor do the
        nodes of its own cluster, which it knows by itself.
    options: &options
      configure_cluster:
        type: str
        default: "{{ rocinante_cluster }}"
        description: The cluster's name.
      configure_settings:
        type: dict
        default: "{{ rocinante_settings | default({}) }}"
        description: >-
          The optional parts of the cluster's YAML (timers, rotation, storage, limits, flows, log, rest, links), as in the
          annotated example.
      configure_tokens:
        type: list
        elements: str
        no_log: true
        default: "{{ rocinante_tokens | default(['anonymous']) }}"
        description: >-
          The access tokens that the nodes accept; the first is what they present to each other. The word C(anonymous)
          lets in who has none. They are written to a host that has none yet; C(rotate_secrets.yml) changes them.
      configure_access:
        type: list
        elements: dict
        default: "{{ rocinante_access | default([]) }}"
        description: >-
          Who may do what, beside the owners of the access tokens, who may do everything: the C(callers) of the access
          file, with the hashes that C(rocinante access token) prints. Changed by a reload.
      configure_tls:
        type: str
        default: "{{ rocinante_tls | default(false) }}"
        description: >-
          Whether nodes and clients speak TLS: true, false, or C(both), which takes plain text too. A cluster that runs
          changes over node by node.
      configure_tls_directory:
        type: str
        default: "{{ rocinante_tls_directory | default(configure_tls_default_directory) }}"
        description: >-
          The directory of the collection's CA on the control machine: C(.certificates) next to the inventory, or
          C(certificates) if that contains a CA. A CA is created only while no host trusts one. Its key stays there.
      configure_tls_days:
        type: int
        default: "{{ rocinante_tls_days | default(397) }}"
        description: The lifetime of the certificates that the collection signs, 30 to 3650 days. A change re-issues them.
      configure_tls_names:
        type: list
        elements: str
        default: "{{ rocinante_tls_names | default([]) }}"
        description: Further DNS names and IP addresses that each certificate must cover, such as a load balancer's.
      configure_tls_authority:
        type: str
        default: "{{ rocinante_tls_authority | default('') }}"
        description: The certificate of your own CA, on the control machine. With it the collection signs nothing.
      configure_tls_certificate:
        type: str
        default: "{{ rocinante_tls_certificate | default('') }}"
        description: The node's certificate from your own CA, optionally followed by intermediates.
      configure_tls_key:
        type: str
        default: "{{ rocinante_tls_key | default('') }}"
        description: The key of that certificate, without a passphrase. The file may be encrypted with ansible-vault.
      configure_tls_chain:
        type: str
        default: "{{ rocinante_tls_chain | default('') }}"
        description: The intermediate certificates, if they are in a separate file.
      configure_clients_know:
        type: bool
        default: false
        description: All clients know the next authority, so nodes may show certificates of it.
      configure_join:
        type: bool
        default: false
        description: The first start of a node that is added to a cluster that runs.
      configure_start:
        type: bool
        default: true
        description: Whether a node that does not run is started.
      configure_stage:
        type: bool
        default: false
        description: >-
          Whether settings that need a restart are written to C(rocinante.yaml.next) while the node runs. The entry point
          C(activate) puts them in place.
  activate:
    short_description: Puts the staged configuration in place, keeps the previous one, and restarts the node
    description: One host at a time, by the role roll.
    options: *options
  revert:
    short_description: Restores the configuration from before C(activate), and restarts the node
    description: By the role roll, after a failure.
    options: *options
  clean:
    short_description: Removes the previous and the staged configuration
    description: Once the node serves with the settings of the inventory.
    options: *options
  accept:
    short_description: Has a node that runs accept the inventory's access tokens beside its own
    description: One host at a time, by the role roll; on all hosts before the next step.
    options: *options
  present:
    short_description: Has it present the first of the inventory's to the other nodes
    description: The second step.
    options: *options
  drop:
    short_description: Has it forget those that the inventory does not have
    description: The last step; whoever still presents one of these is refused from then on.
    options: *options
  reload:
    short_description: Has a node that runs take over the links and other datacenters that its file has
    description: After the role itself, once the node is ready.
    options: *options
  tls_only:
    short_description: Has a node that speaks TLS take no plain text any more
    description: When all nodes of all datacenters speak it.
    options: *options
  restart:
    short_description: Restarts the node
    description: One host at a time, by the role roll.
    options: *options
  next_authority:
    short_description: Makes the next authority, where you are, and has authority.crt name both
    description: The first step of a change to another authority.
    options: *options
  next_known:
    short_description: Refuses a step of a CA rotation that would disconnect a node
    description: On all hosts, before each step. In the second step every node must already trust the next CA.
    options: *options
  check:
    short_description: Refuses a change of TLS that would cut nodes off from each other
    description: On all hosts, before the first one is touched.
    options: *options
  tls_check:
    short_description: Refuses a CA that differs from the one that the hosts trust, and invalid certificates
    description: Changes nothing. It also reads the hosts outside the play. Part of C(check) and of the role itself.
    options: *options
  certify:
    short_description: Gives a node that runs a certificate of the next authority
    description: One host at a time, by the role roll, once all nodes and clients know that authority.
    options: *options
  believe:
    short_description: Has a node that runs believe both authorities, or the next one alone once all clients know it
    description: One host at a time, by the role roll.
    options: *options
  replace_authority:
    short_description: Makes the next authority the one that there is, where you are
    description: The last step.
    options: *options
