---
# Requires confirmation, because it replaces all data of a datacenter:
#   ansible-playbook playbooks/restore.yml -e backup_confirm=dc1 -e backup_file=$PWD/backups/NAME.snap
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml

- name: Select the datacenter to restore
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Verify the required variables
      ansible.builtin.assert:
        that:
          - backup_confirm | default('', true) in groups['rocinante'] | map('extract', hostvars) | map(attribute='rocinante_datacenter')
          - backup_file | default('', true) | length > 0
        fail_msg: >-
          Specify the datacenter to restore and the backup file:
          -e backup_confirm=DATACENTER -e backup_file=FILE
        quiet: true

    - name: Select the hosts of the confirmed datacenter
      ansible.builtin.group_by:
        key: "rocinante_restore_{{ rocinante_datacenter == backup_confirm }}"
      changed_when: false

- name: Restore the datacenter
  hosts: rocinante_restore_True
  become: true
  gather_facts: false
  any_errors_fatal: true
  # No max_fail_percentage: it would end the play before the role's rescue starts the nodes again.
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the play includes all nodes of the datacenter
      ansible.builtin.assert:
        that:
          - facts_peers | map(attribute='host') | difference(ansible_play_hosts_all) | length == 0
        fail_msg: All nodes of a datacenter must be restored together; remove lost hosts from the inventory first
        quiet: true

    - name: Restore the backup
      ansible.builtin.import_role:
        name: backup
        tasks_from: restore

    - name: Wait until the datacenter is healthy
      ansible.builtin.import_role:
        name: backup
        tasks_from: wait

- name: Exclude the agents of the other datacenters, which may be down
  hosts: "{{ facts_hosts_pattern }}"
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Select the hosts of the confirmed datacenter
      ansible.builtin.group_by:
        key: "agent_restored_{{ rocinante_datacenter | default(backup_confirm) == backup_confirm }}"
      changed_when: false

- name: Update the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_scope: "&agent_restored_True"
    agent_update_token: false
