---
- name: Verify that a downgrade works while some nodes run the previous release
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Upgrade one node and downgrade it again
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/{{ lab_inventory }}
          - --limit=dc1a
          - --extra-vars=rocinante_package={{ lab_packages }}/rocinante_{{ item }}.deb
          - ../../../playbooks/upgrade.yml
        chdir: "{{ playbook_dir }}"
      loop: [now, previous]
      register: upgrade_one
      changed_when: true
      failed_when: upgrade_one.rc != 0 or ' will be replaced with ' not in upgrade_one.stdout

- name: Verify that all nodes run the previous release again
  hosts: dc1
  gather_facts: false
  tasks:
    - name: Compare the node's version with the package's
      ansible.builtin.import_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: previous

- name: Simulate a package from an earlier upgrade
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Create an old package file
      ansible.builtin.file:
        path: /var/cache/rocinante/rocinante_0.0.1.deb
        state: touch
        owner: root
        group: root
        mode: "0644"
        modification_time: "200101010000.00"

- name: Upgrade under load
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  vars:
    upgrade_load: >-
      {{ groups['dc1'] | map('extract', hostvars, 'ansible_host') | map('regex_replace', '$', ':PORT') | join(',') }}
  tasks:
    - name: Start eight writers in the operator's network
      ansible.builtin.command:
        argv:
          - nsenter
          - --net=/run/netns/rocl-{{ lab_name }}-operator
          - "{{ lab_tool_python }}"
          - -m
          - tests.e2e.hosts.load
          - "{{ upgrade_load | replace('PORT', '7400') }}"
          - --rest
          - "{{ upgrade_load | replace('PORT', '7401') }}"
          - --stop-file
          - "{{ lab_directory }}/stop"
          - --report
          - "{{ lab_report }}"
        chdir: "{{ lab_source }}"
      async: 1500
      poll: 0
      register: upgrade_writers
      changed_when: true

    - name: Upgrade from the previous release
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/{{ lab_inventory }}
          - --limit=dc1
          - --extra-vars=rocinante_package={{ lab_packages }}/rocinante_now.deb
          - ../../../playbooks/upgrade.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Stop the writers
      ansible.builtin.copy:
        content: ""
        dest: "{{ lab_directory }}/stop"
        mode: "0644"

    - name: Wait for the writers' report
      ansible.builtin.async_status:
        jid: "{{ upgrade_writers.ansible_job_id }}"
      register: upgrade_done
      until: upgrade_done.finished
      retries: 60
      delay: 2
      failed_when: false
