---
- name: Write what must survive
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Put a key
      ansible.builtin.command:
        argv: [rocinante, kv, put, kept, by the one that is left, --cluster, "10.81.1.11:7400"]
      changed_when: true

- name: Lose a majority, with its disks
  hosts: dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: End the node at once
      ansible.builtin.command:
        argv: [systemctl, kill, --signal=KILL, "rocinante@{{ inventory_hostname }}"] # noqa: command-instead-of-module  (it has no such state)
      changed_when: true

    - name: Let nothing start it
      ansible.builtin.systemd_service:
        name: rocinante@{{ inventory_hostname }}
        state: stopped
        enabled: false

    - name: Lose the data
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

- name: What is left does not serve by itself
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: A write is refused
      ansible.builtin.command:
        argv: [rocinante, kv, put, kept, by nobody, --timeout, "5", --cluster, "10.81.1.11:7400"]
      register: lost_majority_write
      changed_when: false
      failed_when: lost_majority_write.rc != 3

- name: Decide it
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Nothing happens without saying which datacenter
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/one.yml, ../../../playbooks/lost_majority.yml]
        chdir: "{{ playbook_dir }}"
      register: lost_majority_refused
      changed_when: false
      failed_when: >-
        lost_majority_refused.rc == 0
        or 'backup_confirm=DATACENTER' not in lost_majority_refused.stdout + lost_majority_refused.stderr

    - name: Make a new cluster of what is left
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=backup_confirm=dc1
          - --extra-vars=rocinante_backups={{ lab_directory }}/backups
          - ../../../playbooks/lost_majority.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: It serves, so that a second time is refused
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/one.yml, --extra-vars=backup_confirm=dc1, ../../../playbooks/lost_majority.yml]
        chdir: "{{ playbook_dir }}"
      register: lost_majority_again
      changed_when: false
      failed_when: lost_majority_again.rc == 0 or 'Stop all nodes' in lost_majority_again.stdout
