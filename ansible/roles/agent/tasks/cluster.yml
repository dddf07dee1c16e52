---
- name: Write the cluster configuration of the agents
  ansible.builtin.template:
    src: rocinante.yaml.j2
    dest: "{{ agent_directory }}/rocinante.yaml"
    owner: root
    group: root
    mode: "0644"
  when: agent_owns_config

- name: Write the CA file of the agents
  ansible.builtin.copy:
    content: "{{ agent_source.authority }}"
    dest: "{{ agent_directory }}/authority.crt"
    owner: root
    group: root
    mode: "0644"
  when: agent_source.authority | length > 0

- name: Return to plaintext, like the nodes
  ansible.builtin.include_role:
    name: configure
    tasks_from: plaintext_clients
  when: agent_owns_config and agent_state.authority | length > 0 and agent_source.authority | length == 0
