---
- name: Apply the prefixed inventory variables
  ansible.builtin.import_role:
    name: facts
    tasks_from: prefixed

- name: Verify that the addresses and the virtual servers are set together
  ansible.builtin.assert:
    that: ((director_virtual_servers or director_services) is truthy) if director_addresses else (director_virtual_servers is falsy)
    fail_msg: >-
      set both director_addresses and director_services or director_virtual_servers. If you manage keepalived yourself, set at most director_services
    quiet: true

- name: Verify that only one role writes keepalived's configuration
  ansible.builtin.assert:
    that: director_addresses | length == 0 or facts_group_prefix ~ 'gateways' not in group_names
    fail_msg: >-
      {{ inventory_hostname }} is also in the group {{ facts_group_prefix }}gateways, whose role writes keepalived's configuration:
      unset director_addresses
    quiet: true

- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent

- name: Install the programs that the agent and keepalived need
  ansible.builtin.import_role:
    name: install
    tasks_from: programs
  vars:
    install_apt_names: "{{ ['ipvsadm', 'iproute2', 'nftables', 'kmod'] + (['keepalived', 'curl'] if director_addresses | length > 0 else []) }}"

- name: Gather network facts
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", network]
  when: director_addresses | length > 0

- name: Change and verify the director
  ansible.builtin.import_role:
    name: agent
    tasks_from: balancer
  vars:
    agent_request: "{{ director_request }}"
