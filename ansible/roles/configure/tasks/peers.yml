---
# The peers may still use older tokens than the inventory, or still accept plaintext.
- name: Read the tokens and the configuration of the peers
  ansible.builtin.slurp:
    src: "/etc/rocinante/{{ item[1] }}"
  loop: >-
    {{ facts_peers | map(attribute='host') | difference([inventory_hostname] + hostvars['localhost'].facts_down | default([]))
       | product(['tokens', 'rocinante.yaml']) | list }}
  delegate_to: "{{ item[0] }}"
  register: configure_peers
  failed_when: false
  ignore_unreachable: true
  # Otherwise any_errors_fatal and run_once still abort the play on an unreachable host.
  ignore_errors: true
  check_mode: false
  no_log: true

- name: Record the tokens and the configuration of the peers
  ansible.builtin.set_fact:
    configure_peer_tokens: "{{ configure_peer_files | selectattr('item.1', 'equalto', 'tokens') | map(attribute='content') | first | default('') }}"
    configure_peer_yaml: "{{ configure_peer_files | rejectattr('item.1', 'equalto', 'tokens') | map(attribute='content') | first | default('') }}"
  vars:
    configure_peer_files: "{{ configure_peers.results | selectattr('content', 'defined') | list }}"
  no_log: true
