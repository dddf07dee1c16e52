---
# The three steps of one rotation. This is a part of rotate_secrets.yml, which may skip it with the pattern agent_scope.
- name: Introduce the new tokens
  hosts: [rocinante, "{{ agent_scope | default('&all') }}"]
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Accept both the old and the new tokens
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: tokens_accept
        configure_is_securing: true

    - name: Present the new token
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: tokens_present
        configure_is_securing: true
      when: not ansible_check_mode

- name: Update the agents while the nodes accept both tokens
  ansible.builtin.import_playbook: update_agents.yml

- name: Update Prometheus
  ansible.builtin.import_playbook: update_prometheus.yml

- name: Finish the rotation
  hosts: [rocinante, "{{ agent_scope | default('&all') }}"]
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Revoke the old tokens
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: tokens_revoke
        configure_is_securing: true
      when: not ansible_check_mode
