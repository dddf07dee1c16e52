---
- name: Check for the cluster configuration file
  ansible.builtin.stat:
    path: "{{ agent_directory }}/rocinante.yaml"
    get_checksum: false
  register: agent_cluster

- name: Verify that the cluster configuration file exists
  ansible.builtin.assert:
    that: agent_cluster.stat.exists or ansible_check_mode
    fail_msg: "/etc/rocinante/rocinante.yaml is missing: run site.yml for this host, or copy it from a node"
    quiet: true

- name: Validate the token format
  ansible.builtin.assert:
    that: agent_token is match('([A-Za-z0-9._~+/-]{16,128}=*)?$')
    fail_msg: "agent_token: expected 16 to 128 letters, digits and -._~+/ (rocinante access token NAME generates one)"
    quiet: true

# A node gets the package from site.yml.
- name: Install the package on a host that runs only agents
  ansible.builtin.include_role:
    name: install
    tasks_from: missing
  when: rocinante_package is defined and 'rocinante' not in group_names

- name: Check for a token written by an earlier run
  ansible.builtin.find:
    paths: "{{ agent_directory }}"
    patterns: agents.env
    contains: "{{ agent_written_by }}"
  register: agent_written
  when: agent_token | length == 0

# Without a token only the header remains. The file is kept, because its mtime triggers the restart of each agent.
- name: Write the access token of the agents
  ansible.builtin.copy:
    content: |
      {{ agent_written_by }}
      {{ 'ROCINANTE_TOKEN=' ~ agent_token if agent_token | length > 0 else '' }}
    dest: "{{ agent_directory }}/agents.env"
    owner: root
    group: root
    mode: "0600"
  no_log: true
  register: agent_token_written
  when: agent_cluster.stat.exists and (agent_token | length > 0 or agent_written.matched > 0)
