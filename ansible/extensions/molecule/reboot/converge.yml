---
- name: Reboot the leader's host
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Transfer leadership to this node
      ansible.builtin.command:
        argv: [rocinante, leader, transfer, dc1a, --cluster, "10.81.1.11:7400,10.81.1.12:7400,10.81.1.13:7400"]
      changed_when: true
      register: reboot_lead
      failed_when: reboot_lead.rc != 0 and 'lead' not in reboot_lead.stderr

    - name: Write a key
      ansible.builtin.command:
        argv: [rocinante, kv, put, before, the reboot, --cluster, "10.81.1.11:7400"]
      changed_when: true

    - name: Reboot the host
      ansible.builtin.reboot:
        reboot_timeout: 180
