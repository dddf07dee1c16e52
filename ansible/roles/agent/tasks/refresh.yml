---
- name: Read the files of a node
  ansible.builtin.include_tasks: source.yml
  when: not agent_has_node or agent_update_token and agent_token | length > 0

- name: Write the cluster configuration and the CA
  ansible.builtin.include_tasks: cluster.yml
  when: not agent_has_node and agent_source | length > 0 and not agent_follows_source

- name: Install the access token
  ansible.builtin.include_tasks: token.yml
  when: agent_update_token and agent_used_token | length > 0 and not agent_token_is_early

- name: Find the outdated agents
  ansible.builtin.command:
    argv: [python3, -I, "-", inspect]
    stdin: "{{ agent_script }}"
  register: agent_inspection
  changed_when: false
  check_mode: false

- name: Decide whether to update this host
  ansible.builtin.set_fact:
    agent_due: "{{ (agent_inspection.stdout | from_json).outdated or agent_upgrade_due | default(false) }}"
