---
- name: Deploy a datacenter on the first three hosts
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Run site.yml
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/one.yml, --extra-vars=@vars/all.yml, ../../../site.yml]
        chdir: "{{ playbook_dir }}"
      changed_when: true

- name: Write data for the fourth node to replicate, and make the first node the leader
  hosts: dc1a
  become: true
  gather_facts: false
  vars:
    prepare_cluster: "[fd81:0:0:1::11]:7400,[fd81:0:0:1::12]:7400,[fd81:0:0:1::13]:7400"
  tasks:
    - name: Write a key
      ansible.builtin.command:
        argv: [rocinante, kv, put, before, the fourth, --cluster, "{{ prepare_cluster }}"]
      changed_when: true

    - name: Transfer leadership to the first node
      ansible.builtin.command:
        argv: [rocinante, leader, transfer, dc1a, --cluster, "{{ prepare_cluster }}"]
      register: prepare_transfer
      changed_when: true
      failed_when: prepare_transfer.rc != 0 and 'lead' not in prepare_transfer.stderr
