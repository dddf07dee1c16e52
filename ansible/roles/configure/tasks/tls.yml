---
# Repeated here, because a play can use this role without its `check` entry point.
- name: Validate the TLS settings
  ansible.builtin.import_tasks: tls_check.yml

# With `both`, site.yml does this once the nodes accept plaintext again. A new host may have an outdated CA.
- name: Configure the clients for plaintext
  ansible.builtin.import_tasks: plaintext_clients.yml
  when: configure_tls_mode == 'false' or configure_tls_mode == 'both' and configure_is_new

- name: Report the TLS files that would be replaced
  ansible.builtin.debug:
    msg: "A real run installs {{ configure_tls_result.pending | join(', ') }} in /etc/rocinante/tls"
  changed_when: true
  when: ansible_check_mode and configure_tls_mode != 'false' and configure_tls_result.pending | length > 0

- name: Install the TLS files
  when: configure_tls_mode != 'false' and not ansible_check_mode
  block:
    - name: Create the CA of a cluster that has none
      ansible.builtin.include_tasks: authority.yml
      when: configure_tls_result.create

    - name: Install the certificate and the CA
      ansible.builtin.include_tasks: certificate.yml
      vars:
        configure_tls_action: configure
      # The result has no such list after a CA was created.
      when: configure_tls_result.pending | default(['all']) | length > 0

- name: Read the installed configuration
  ansible.builtin.slurp:
    src: /etc/rocinante/rocinante.yaml
  register: configure_yaml_before
  failed_when: false
  check_mode: false

# Like its peers, a new host accepts plaintext until all nodes use TLS. A new secure cluster never does.
- name: Accept plaintext until all nodes use TLS
  ansible.builtin.set_fact:
    configure_tls_plain: >-
      {{ configure_tls_mode == 'both' or 'plain: false' not in configure_tls_known and (configure_tls_known | length > 0 or facts_callers is undefined) }}
  vars:
    configure_tls_own: "{{ configure_yaml_before.content | default('') }}"
    configure_tls_known: "{{ (configure_peer_yaml if configure_is_new else configure_tls_own) | b64decode }}"

- name: Configure the command-line client for TLS if the nodes require it
  ansible.builtin.copy:
    src: /etc/rocinante/tls/authority.crt
    dest: /etc/rocinante/authority.crt
    remote_src: true
    owner: root
    group: root
    mode: "0644"
  when: configure_tls_mode == 'true' and not configure_tls_plain and not ansible_check_mode
