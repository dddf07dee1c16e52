---
- name: Record the initial process IDs
  hosts: rocinante
  become: true
  gather_facts: false
  vars:
    settings_restarted: false
  tasks:
    - name: Check the node's process ID
      ansible.builtin.import_tasks: tasks/processes.yml

- name: Run site.yml in ways that must change nothing
  hosts: localhost
  gather_facts: false
  vars:
    settings_extra_vars: '--extra-vars={"rocinante_settings": {"timers": {"electionMs": 1500}}}'
  tasks:
    - name: Preview a changed setting in check mode
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --check
          - --diff
          - "{{ settings_extra_vars }}"
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      register: settings_check
      changed_when: true
      failed_when: >-
        settings_check.rc != 0 or 'electionMs: 1500' not in settings_check.stdout

    - name: Verify that an invalid setting is rejected, with and without check mode
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - '--extra-vars={"rocinante_settings": {"timers": {"electionMs": 1}}}'
          - "--{{ item }}"
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      register: settings_invalid
      changed_when: true
      failed_when: >-
        settings_invalid.rc == 0 or 'electionMs' not in settings_invalid.stdout + settings_invalid.stderr
      loop: [check, diff]

- name: Verify that nothing changed
  hosts: rocinante
  become: true
  gather_facts: false
  vars:
    settings_restarted: false
  tasks:
    - name: Check the node's process ID
      ansible.builtin.import_tasks: tasks/processes.yml

    - name: Verify that the configuration file is unchanged
      ansible.builtin.command:
        cmd: grep -c electionMs /etc/rocinante/rocinante.yaml
      register: settings_file
      changed_when: false
      failed_when: settings_file.stdout != '0'

- name: Change a setting
  hosts: localhost
  gather_facts: false
  vars:
    settings_extra_vars: '--extra-vars={"rocinante_settings": {"timers": {"electionMs": 1500}}}'
  tasks:
    - name: Apply the setting with a rolling restart
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - "{{ settings_extra_vars }}"
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      register: settings_written
      changed_when: true
      failed_when: settings_written.rc != 0

- name: Verify that every node restarted with the new setting
  hosts: rocinante
  become: true
  gather_facts: false
  vars:
    settings_restarted: true
  tasks:
    - name: Check the node's process ID
      ansible.builtin.import_tasks: tasks/processes.yml

    - name: Verify that the configuration file has the setting
      ansible.builtin.command:
        cmd: grep -c 'electionMs. 1500' /etc/rocinante/rocinante.yaml
      changed_when: false

- name: Verify idempotence
  hosts: localhost
  gather_facts: false
  vars:
    settings_extra_vars: '--extra-vars={"rocinante_settings": {"timers": {"electionMs": 1500}}}'
  tasks:
    - name: Verify that a second run changes nothing
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - "{{ settings_extra_vars }}"
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      register: settings_again
      changed_when: true
      failed_when: >-
        settings_again.rc != 0 or 'changed=0' not in settings_again.stdout
        or settings_again.stdout is search('changed=[1-9]')

- name: Verify that no node was restarted
  hosts: rocinante
  become: true
  gather_facts: false
  vars:
    settings_restarted: false
  tasks:
    - name: Check the node's process ID
      ansible.builtin.import_tasks: tasks/processes.yml

- name: Restart the cluster
  hosts: localhost
  gather_facts: false
  vars:
    settings_extra_vars: '--extra-vars={"rocinante_settings": {"timers": {"electionMs": 1500}}}'
  tasks:
    - name: Run restart.yml
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - ../../../playbooks/restart.yml
        chdir: "{{ playbook_dir }}"
      register: settings_restart
      changed_when: true
      failed_when: settings_restart.rc != 0

- name: Verify that every node was restarted
  hosts: rocinante
  become: true
  gather_facts: false
  vars:
    settings_restarted: true
  tasks:
    - name: Check the node's process ID
      ansible.builtin.import_tasks: tasks/processes.yml
