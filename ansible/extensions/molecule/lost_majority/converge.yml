---
- name: Write the data that must survive
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write a key
      ansible.builtin.command:
        argv: [rocinante, kv, put, kept, by the one that is left, --cluster, "10.81.1.11:7400"]
      changed_when: true

- name: Destroy a majority of the nodes and their data
  hosts: dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Kill the node
      ansible.builtin.command:
        argv: [systemctl, kill, --signal=KILL, "rocinante@{{ inventory_hostname }}"] # noqa: command-instead-of-module  (it has no such state)
      changed_when: true

    - name: Stop and disable the node
      ansible.builtin.systemd_service:
        name: rocinante@{{ inventory_hostname }}
        state: stopped
        enabled: false

    - name: Delete the data
      ansible.builtin.command:
        cmd: find /var/lib/rocinante/{{ inventory_hostname }} -mindepth 1 ! -name lost+found -delete
      changed_when: true

    - name: Make the disk look new
      ansible.builtin.file:
        path: /var/lib/rocinante/{{ inventory_hostname }}
        state: directory
        recurse: true
        owner: root
        group: root

- name: Verify that the surviving node is unavailable
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Verify that a write fails
      ansible.builtin.command:
        argv: [rocinante, kv, put, kept, rejected, --timeout, "5", --cluster, "10.81.1.11:7400"]
      register: lost_majority_write
      changed_when: false
      failed_when: lost_majority_write.rc != 3

- name: Recover from the lost majority
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Verify that the playbook requires backup_confirm
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/one.yml, ../../../playbooks/lost_majority.yml]
        chdir: "{{ playbook_dir }}"
      register: lost_majority_refused
      changed_when: false
      failed_when: >-
        lost_majority_refused.rc == 0
        or 'backup_confirm=DATACENTER' not in lost_majority_refused.stdout + lost_majority_refused.stderr

    - name: Create a new cluster from the surviving data
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=backup_confirm=dc1
          - --extra-vars=rocinante_backups={{ lab_directory }}/backups
          - ../../../playbooks/lost_majority.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Verify that a second run is rejected while the cluster serves
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/one.yml, --extra-vars=backup_confirm=dc1, ../../../playbooks/lost_majority.yml]
        chdir: "{{ playbook_dir }}"
      register: lost_majority_again
      changed_when: false
      failed_when: lost_majority_again.rc == 0 or 'Stop all nodes' in lost_majority_again.stdout
