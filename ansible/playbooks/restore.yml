---
# Explicit, since it replaces all that a datacenter knows:
#   ansible-playbook playbooks/restore.yml -e backup_confirm=dc1 -e backup_file=$PWD/backups/NAME.snap
- name: Replace the state of one datacenter by that in a file
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Ask for what must be said
      ansible.builtin.assert:
        that:
          - backup_confirm | default('', true) in groups['rocinante'] | map('extract', hostvars) | map(attribute='rocinante_datacenter')
          - backup_file | default('', true) | length > 0
        fail_msg: >-
          Say which datacenter's state is to be replaced, and by what:
          -e backup_confirm=DATACENTER -e backup_file=FILE
        quiet: true

    - name: Leave the other datacenters alone
      ansible.builtin.group_by:
        key: "rocinante_restore_{{ rocinante_datacenter == backup_confirm }}"
      changed_when: false

- name: Restore
  hosts: rocinante_restore_True
  become: true
  gather_facts: false
  any_errors_fatal: true
  # No max_fail_percentage: it would end the play before the role's rescue starts the nodes again.
  tasks:
    - name: Collect what is known of all nodes
      ansible.builtin.import_role:
        name: facts

    - name: Refuse when a node of the datacenter is not in the play
      ansible.builtin.assert:
        that:
          - facts_peers | map(attribute='host') | difference(ansible_play_hosts_all) | length == 0
        fail_msg: All nodes of a datacenter are restored together; take a lost one out of the inventory first
        quiet: true

    - name: Replace the state
      ansible.builtin.import_role:
        name: backup
        tasks_from: restore

    - name: Wait until the datacenter is well
      ansible.builtin.import_role:
        name: backup
        tasks_from: wait
