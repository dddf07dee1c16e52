---
- name: Write the data to back up
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write a key
      ansible.builtin.command:
        argv: [rocinante, kv, put, kept, "1", --cluster, "10.81.1.11:7400"]
      changed_when: true

- name: Take a backup
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Run backup.yml
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=rocinante_backups={{ lab_directory }}/backups
          - ../../../playbooks/backup.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Verify that only the owner can read the backup
      ansible.builtin.find:
        paths: "{{ lab_directory }}/backups"
        patterns: "*.snap"
      register: backup_found
      failed_when: backup_found.files | map(attribute='mode') | list != ['0600']

- name: Modify the data after the backup
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Overwrite the key
      ansible.builtin.command:
        argv: [rocinante, kv, put, kept, "2", --cluster, "10.81.1.11:7400"]
      changed_when: true

- name: Attempt invalid restores
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Verify that the playbook requires backup_confirm
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/one.yml, ../../../playbooks/restore.yml]
        chdir: "{{ playbook_dir }}"
      register: backup_refused
      changed_when: false
      failed_when: backup_refused.rc == 0 or 'backup_confirm=DATACENTER' not in backup_refused.stdout + backup_refused.stderr

    - name: Verify that the playbook requires backup_file
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/one.yml, --extra-vars=backup_confirm=dc1, ../../../playbooks/restore.yml]
        chdir: "{{ playbook_dir }}"
      register: backup_refused
      changed_when: false
      failed_when: backup_refused.rc == 0 or 'backup_file=FILE' not in backup_refused.stdout + backup_refused.stderr

    - name: Create a corrupt copy of the backup
      ansible.builtin.shell:
        cmd: >-
          head -c -9 {{ backup_found.files[0].path }} >{{ lab_directory }}/damaged.snap
          && printf 'not what it was' >>{{ lab_directory }}/damaged.snap
      changed_when: true

    - name: Verify that a corrupt backup is rejected before any node stops
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=backup_confirm=dc1
          - --extra-vars=backup_file={{ lab_directory }}/damaged.snap
          - ../../../playbooks/restore.yml
        chdir: "{{ playbook_dir }}"
      register: backup_refused
      changed_when: false
      failed_when: backup_refused.rc == 0 or 'Stop all nodes' in backup_refused.stdout

- name: Verify that the rejected restores changed nothing
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Verify that the key still has the new value
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/v1/kv/kept?raw"
        return_content: true
      register: backup_kept
      failed_when: backup_kept.content != '2'

- name: Restore the backup
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Run restore.yml
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=backup_confirm=dc1
          - --extra-vars=backup_file={{ backup_found.files[0].path }}
          - ../../../playbooks/restore.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true
