---
- name: Run the preflight checks
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the play includes all affected nodes
      ansible.builtin.import_role:
        name: facts
        tasks_from: whole
      vars:
        facts_common: rocinante_tokens
        facts_playbook: playbooks/rotate_secrets.yml

    - name: Verify that the cluster is healthy
      ansible.builtin.import_role:
        name: gate

    - name: Queue the nodes for the rolling update
      ansible.builtin.import_role:
        name: roll
        tasks_from: order

- name: Accept both the old and the new tokens, one node at a time
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_role: configure
        roll_tasks: accept
        roll_what: token rotation
        roll_hand_over: false

- name: Present the new token, one node at a time
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_role: configure
        roll_tasks: present
        roll_what: token rotation
        roll_hand_over: false

- name: Revoke the old tokens, one node at a time
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_role: configure
        roll_tasks: drop
        roll_what: token rotation
        roll_hand_over: false
