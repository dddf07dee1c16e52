---
# The others of its datacenter may serve with older tokens than the inventory's, or take plain text still.
- name: Ask the other nodes of the datacenter for theirs
  ansible.builtin.slurp:
    src: "/etc/rocinante/{{ item[1] }}"
  loop: "{{ facts_peers | map(attribute='host') | difference([inventory_hostname]) | product(['tokens', 'rocinante.yaml']) | list }}"
  delegate_to: "{{ item[0] }}"
  register: configure_others
  failed_when: false
  ignore_unreachable: true
  # Otherwise any_errors_fatal and run_once end the play at an unreachable host all the same.
  ignore_errors: true
  check_mode: false
  no_log: true

- name: Note what they have
  ansible.builtin.set_fact:
    configure_others_tokens: "{{ configure_others_found | selectattr('item.1', 'equalto', 'tokens') | map(attribute='content') | first | default('') }}"
    configure_others_yaml: "{{ configure_others_found | rejectattr('item.1', 'equalto', 'tokens') | map(attribute='content') | first | default('') }}"
  vars:
    configure_others_found: "{{ configure_others.results | selectattr('content', 'defined') | list }}"
  no_log: true
