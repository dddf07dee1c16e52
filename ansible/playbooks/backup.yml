---
# Without any_errors_fatal: a host that is down or fails must not prevent a backup from the others.
- name: Save the state of each datacenter to a file on this machine
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Collect what is known of all nodes
      ansible.builtin.import_role:
        name: facts
      any_errors_fatal: true
      vars:
        facts_compare: false # it needs every host, and a backup changes nothing

    - name: Save one file a datacenter
      ansible.builtin.import_role:
        name: backup
