---
- name: Check the control machine, if the playbook is not one of the collection
  ansible.builtin.include_tasks: controller.yml
  when: facts_summary is undefined
  run_once: true

- name: Verify that every node has a datacenter and valid ports
  ansible.builtin.fail:
    msg: "{{ facts_invalid_nodes | join('. ') }}"
  when: facts_invalid_nodes | length > 0
  run_once: true

- name: Check for misspelled variables
  ansible.builtin.include_tasks: unknown.yml
  when: facts_unknown | length > 0
  run_once: true

- name: Collect the inventory values of each node
  ansible.builtin.set_fact:
    facts_nodes: "{{ (facts_nodes_found | default([])) + [facts_found | combine(facts_listen)] }}"
    facts_nodes_found: "{{ (facts_nodes_found | default([])) + [facts_found | combine(facts_listen)] }}"
  vars:
    # Normalize host names, for certificates and to detect duplicates.
    facts_address: >-
      {{ hostvars[item].rocinante_address | default(hostvars[item].ansible_host) | default(item) | lower
         | regex_replace('[.]$', '') }}
    facts_port: "{{ hostvars[item].rocinante_port | default(7400) | int }}"
    facts_found:
      host: "{{ item }}"
      name: "{{ hostvars[item].rocinante_name | default(item) }}"
      datacenter: "{{ hostvars[item].rocinante_datacenter }}"
      address: "{{ facts_address }}"
      port: "{{ facts_port }}"
      rest: "{{ hostvars[item].rocinante_rest_port | default(7401) | int }}"
      endpoint: "{{ '[' ~ facts_address ~ ']' if ':' in facts_address else facts_address }}:{{ facts_port }}"
    facts_listen: "{{ {'listen': hostvars[item].rocinante_listen} if hostvars[item].rocinante_listen is defined else {} }}"
  run_once: true
  loop: "{{ groups[facts_group] }}"

- name: Select this node and its peers
  ansible.builtin.set_fact:
    facts_node: "{{ facts_own_node }}"
    facts_peers: "{{ facts_own_peers }}"
    facts_nodes_found: []
    # The same values that the configure role writes.
    facts_cluster: "{{ facts_settings.name | default(configure_cluster) | default(rocinante_cluster) | default('') }}"
    facts_datacenter: "{{ facts_settings.datacenter | default(rocinante_datacenter) }}"
    facts_agents_left_out: "{{ facts_agent_hosts | reject('in', facts_limit_hosts) | list if ansible_limit is defined else [] }}"
    facts_has_name: "{{ facts_own_node.address is not regex('^[0-9.]+$|:') }}"
    facts_endpoints: "{{ facts_own_peers | map(attribute='endpoint') | join(',') }}"
  vars:
    facts_own_node: "{{ facts_nodes | selectattr('host', 'equalto', inventory_hostname) | first }}"
    facts_own_peers: "{{ facts_nodes | selectattr('datacenter', 'equalto', rocinante_datacenter) | list }}"
    facts_settings: "{{ rocinante_settings | default({}) }}"

- name: Verify that names and addresses are unique
  ansible.builtin.fail:
    msg: >-
      Two nodes of a datacenter have the same name, or two nodes the same address:
      {{ facts_nodes | map(attribute='name') | zip(facts_nodes | map(attribute='address')) | map('join', ' ') | join(', ') }}
  when: >-
    facts_peers | map(attribute='name') | unique | length < facts_peers | length
    or facts_nodes | map(attribute='address') | unique | length < facts_nodes | length

- name: Compare the inventory with the hosts
  ansible.builtin.import_tasks: identity.yml
  when: facts_compare | bool

- name: Determine the addresses on which a node with a host name listens
  ansible.builtin.include_tasks: listen.yml
  when: facts_writes_config | bool and facts_has_name and 'listen' not in facts_node
