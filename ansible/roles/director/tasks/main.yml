---
- name: Apply the prefixed inventory variables
  ansible.builtin.import_role:
    name: facts
    tasks_from: prefixed

- name: Verify that the addresses and the virtual servers are set together
  ansible.builtin.assert:
    that: (director_addresses | length > 0) == (director_virtual_servers | length > 0 or director_services is truthy)
    fail_msg: >-
      set both director_addresses and director_services or director_virtual_servers, or none of them if you manage keepalived yourself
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

- name: Install the services, and generate their virtual servers
  ansible.builtin.include_role:
    name: agent
    tasks_from: services
  vars:
    agent_services_option: director_services
    agent_services_command: [rocinante, agent, ipvs, config, --method, "{{ director_method }}", --services]
    agent_services_file: "{{ director_services_file }}"
  when: director_services is truthy

- name: Write the sysctl settings
  ansible.builtin.template:
    src: sysctl.conf.j2
    dest: /etc/sysctl.d/60-rocinante-director.conf
    owner: root
    group: root
    mode: "0644"
  register: director_sysctl

# Runs every time, because an earlier run may have aborted after it wrote the file.
- name: Apply the sysctl settings
  ansible.builtin.command:
    cmd: sysctl --load=/etc/sysctl.d/60-rocinante-director.conf
  changed_when: director_sysctl is changed

- name: Write the agent's options
  ansible.builtin.template:
    src: agent.default.j2
    dest: /etc/default/rocinante-ipvs
    owner: root
    group: root
    mode: "0644"

- name: Enable and start the agent
  ansible.builtin.import_role:
    name: agent
    tasks_from: start
  vars:
    agent_unit: rocinante-ipvs

- name: Configure keepalived
  ansible.builtin.import_tasks: keepalived.yml
  when: director_addresses | length > 0

- name: Verify the agents
  ansible.builtin.import_role:
    name: agent
    tasks_from: verify
