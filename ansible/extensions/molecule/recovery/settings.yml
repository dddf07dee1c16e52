---
- name: Record the initial process IDs
  hosts: dc1a:dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Check the node's process ID
      ansible.builtin.include_tasks: ../tasks/processes.yml
      vars:
        settings_restarted: false

- name: Run site.yml in ways that must change nothing
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Preview a changed setting in check mode
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_options: [--check, --diff]
        run_vars: {rocinante_settings: {timers: {electionMs: 1500}}}
        run_prints: ["electionMs: 1500"]

    - name: Verify that an invalid setting is rejected
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_settings: {timers: {electionMs: 1}}}
        run_fails: true
        run_prints: [electionMs]

- name: Verify that nothing changed
  hosts: dc1a:dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Check the node's process ID
      ansible.builtin.include_tasks: ../tasks/processes.yml
      vars:
        settings_restarted: false

    - name: Verify that the configuration file is unchanged
      ansible.builtin.command:
        cmd: grep -c electionMs /etc/rocinante/rocinante.yaml
      register: settings_file
      changed_when: false
      failed_when: settings_file.stdout != '0'

- name: Change a setting
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Apply the setting with a rolling restart
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_settings: {timers: {electionMs: 1500}}}

- name: Verify that every node restarted with the new setting
  hosts: dc1a:dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Check the node's process ID
      ansible.builtin.include_tasks: ../tasks/processes.yml
      vars:
        settings_restarted: true

    - name: Verify that the configuration file has the setting
      ansible.builtin.command:
        cmd: grep -c 'electionMs. 1500' /etc/rocinante/rocinante.yaml
      changed_when: false

- name: Restart the cluster
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Run restart.yml
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: restart.yml

- name: Verify that every node was restarted
  hosts: dc1a:dc1b:dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Check the node's process ID
      ansible.builtin.include_tasks: ../tasks/processes.yml
      vars:
        settings_restarted: true
