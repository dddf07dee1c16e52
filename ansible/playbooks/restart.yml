---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    checked_hosts: ["{{ facts_hosts_pattern }}"]
    summary_groups: [rocinante]
    summary_catch_up: To restart them too, run restart.yml with a --limit that includes them.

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

    - name: Verify that the cluster is healthy
      ansible.builtin.import_role:
        name: gate

    - name: Queue the nodes for the rolling update
      ansible.builtin.import_role:
        name: roll
        tasks_from: order

- name: Restart the nodes one at a time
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
        roll_tasks: restart
        roll_what: restart

- name: Verify the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_update_token: false
