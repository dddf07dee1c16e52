---
- name: Enable and start the agent
  ansible.builtin.systemd_service:
    name: "{{ agent_unit }}"
    enabled: true
    state: started
  when: not ansible_check_mode

# All of them, because they share the package, the token and the cluster configuration.
- name: Update the agents of the host
  ansible.builtin.import_tasks: apply.yml
