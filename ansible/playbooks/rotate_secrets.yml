---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml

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

    - name: Verify that a majority serves
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_majority: true
        gate_allow_alarms: true
        gate_except: "{{ facts_absent }}"

    - name: Queue the nodes for the rolling update
      ansible.builtin.import_role:
        name: roll
        tasks_from: order
      vars:
        roll_hand_over: false

- name: Verify that the agents keep their access
  hosts: "{{ facts_hosts_pattern }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Inspect the host
      ansible.builtin.import_role:
        name: agent
        tasks_from: inspect

    - name: Check the token
      ansible.builtin.include_role:
        name: agent
        tasks_from: check_token
      when: agent_state.units | length > 0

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
        roll_degraded: true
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
        roll_degraded: true
        roll_role: configure
        roll_tasks: present
        roll_what: token rotation
        roll_hand_over: false

- name: Update the agents while the nodes accept both tokens
  ansible.builtin.import_playbook: update_agents.yml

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
        roll_degraded: true
        roll_role: configure
        roll_tasks: drop
        roll_what: token rotation
        roll_hand_over: false

- name: Verify the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_update_token: false

- name: Verify the result
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Verify the access tokens
      ansible.builtin.import_role:
        name: configure
        tasks_from: verify_access
      when: not ansible_check_mode
