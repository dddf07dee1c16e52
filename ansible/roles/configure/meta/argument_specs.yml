---
argument_specs:
  main:
    short_description: Writes the cluster configuration file, and starts the node if it is stopped
    description:
      - The file is replaced only if it passes C(rocinante config check).
      - A running node is not restarted; C(configure_restart_needed) is true if it runs with outdated settings. Links
        and the nodes of other datacenters are excluded, because a reload applies them. So are the members of its own
        cluster, which the node tracks itself.
    options: &options
      configure_cluster:
        type: str
        default: "{{ rocinante_cluster }}"
        description: The cluster's name.
      configure_settings:
        type: dict
        default: "{{ rocinante_settings | default({}) }}"
        description: >-
          The optional sections of the cluster configuration (timers, rotation, storage, limits, flows, log, rest,
          links), as in the annotated example.
      configure_tokens:
        type: list
        elements: str
        no_log: true
        default: "{{ rocinante_tokens | default([]) }}"
        description: >-
          Your own access tokens, instead of generated ones. The nodes present the first one to each other. The value
          C(anonymous) admits clients without a token. Only a new cluster gets them; use C(rotate_secrets.yml) to change them.
      configure_access:
        type: list
        elements: dict
        default: "{{ rocinante_access | default([]) | rocinante.cluster.hash_secrets }}"
        description: >-
          The C(callers) of the access file and their permissions, with the hashes that C(rocinante access token)
          prints. In C(rocinante_access), a caller may have the token itself as C(secret). The access tokens always have
          all permissions. Applied by a reload.
      configure_tls:
        type: str
        default: "{{ rocinante_tls | default('') }}"
        description: >-
          Whether nodes and clients use TLS: true, false, or C(both), which also accepts plaintext. A running cluster is
          migrated one node at a time. By default, a new cluster uses TLS unless it is open, and a running one does not change.
      configure_tls_names:
        type: list
        elements: str
        default: "{{ rocinante_tls_names | default([]) }}"
        description: Additional DNS names and IP addresses that each certificate must cover, such as a load balancer's.
      configure_tls_authority:
        type: str
        default: "{{ rocinante_tls_authority | default('') }}"
        description: The certificate of your own CA, on the control machine. With it the nodes sign nothing.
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
      configure_join:
        type: bool
        default: false
        description: Whether this is the first start of a node that joins a running cluster.
      configure_start:
        type: bool
        default: true
        description: Whether to start a stopped node.
      configure_stage:
        type: bool
        default: false
        description: >-
          Whether settings that need a restart are written to C(rocinante.yaml.next) while the node runs. The entry point
          C(activate) applies them.
  activate:
    short_description: Activates the staged configuration, keeps the previous one, and restarts the node
    description: Run by the roll role, one host at a time.
    options: *options
  revert:
    short_description: Restores the configuration from before C(activate), and restarts the node
    description: Run by the roll role after a failure.
    options: *options
  clean:
    short_description: Removes the previous and the staged configuration
    description: Run once the node is serving with the inventory's settings.
    options: *options
  reload:
    short_description: Reloads the links and the other datacenters from the configuration file
    description: Run after C(main). A node that is down is not started.
    options: *options
  verify_access:
    short_description: Verifies that the node has the inventory's tokens, and rejects a missing or revoked one
    description: Run at the end of a playbook.
    options: *options
  tls_only:
    short_description: Disables plaintext on a node that uses TLS
    description: Run once all nodes of all datacenters use TLS.
    options: *options
  restart:
    short_description: Restarts the node
    description: Run by the roll role, one host at a time.
    options: *options
  check:
    short_description: Verifies the tokens and the certificates, and that a change of TLS does not partition the cluster
    description: Run on all hosts before any change.
    options: *options
