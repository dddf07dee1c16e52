---
- name: Validate the token format
  ansible.builtin.assert:
    that: agent_own_token is match('([A-Za-z0-9._~+/-]{16,128}=*)?$')
    fail_msg: "agent_token: expected 16 to 128 letters, digits and -._~+/ (rocinante access token NAME generates one)"
    quiet: true

- name: Check for a token written by an earlier run
  ansible.builtin.find:
    paths: "{{ agent_directory }}"
    patterns: agents.env
    contains: "{{ agent_written_by }}"
  register: agent_written
  when: agent_used_token | length == 0

# Without a token only the header remains. The file is kept, because its change triggers the restart of each agent.
- name: Write the access token of the agents
  ansible.builtin.copy:
    content: "{{ agent_token_text }}"
    dest: "{{ agent_directory }}/agents.env"
    owner: root
    group: root
    mode: "0600"
  no_log: true
  register: agent_token_written
  when: agent_used_token | length > 0 or agent_written.matched > 0
