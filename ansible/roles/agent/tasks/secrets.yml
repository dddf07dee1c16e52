---
- name: Record whether the nodes must be read, or must grant new permissions
  ansible.builtin.set_fact:
    agent_needs_secrets: "{{ agent_peers | length > 0 and (hostvars['localhost'].configure_secrets.agents is undefined or agent_lacks_permissions) }}"

- name: Update the generated callers, and read their tokens
  ansible.builtin.include_role:
    name: configure
    tasks_from: secrets
  when: ansible_play_batch | map('extract', hostvars) | map(attribute='agent_needs_secrets', default=false) is any
  run_once: true
