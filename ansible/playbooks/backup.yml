---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    checked_hosts: [] # a backup changes nothing, and must not wait for a host that is down
    summary_groups: [rocinante]
    summary_catch_up: A datacenter is saved only if the run includes one of its hosts. Run backup.yml for the others.

# Without any_errors_fatal: a host that is down or fails must not prevent a backup from the others.
- name: Back up each datacenter to the control machine
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts
      any_errors_fatal: true
      vars:
        facts_compare: false # the comparison needs every host, and a backup changes nothing

    - name: Save one backup per datacenter
      ansible.builtin.import_role:
        name: backup
