---
- name: Verify the load generator's results
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Read the report
      ansible.builtin.slurp:
        src: "{{ lab_report }}"
      register: verify_file

    - name: Print the report
      ansible.builtin.debug:
        var: verify_report
      vars:
        verify_report: "{{ verify_file.content | b64decode | from_json }}"

    - name: Verify that no write was lost, duplicated or failed, no stall was too long, and the leader was last
      ansible.builtin.assert:
        that:
          - verify_report.acknowledged > 0
          - verify_report.lost == 0
          - verify_report.twice == 0
          - verify_report.errors == 0
          - verify_report.nodes | length == 3
          - verify_report.nodes | map(attribute='led') | list == [false, false, true]
          - verify_report.too_late | length == 0
      vars:
        verify_report: "{{ verify_file.content | b64decode | from_json }}"

- name: Verify the package cache
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Verify that two packages are kept
      ansible.builtin.find:
        paths: /var/cache/rocinante
        patterns: "*.deb"
      register: verify_packages
      failed_when: verify_packages.matched != 2  # the current and the previous one

- name: Verify that a downgrade is rejected once the data has the new format
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Verify that the previous release is rejected before any node stops
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/{{ lab_inventory }}
          - --limit=dc1a
          - --extra-vars=rocinante_package={{ lab_packages }}/rocinante_previous.deb
          - ../../../playbooks/upgrade.yml
        chdir: "{{ playbook_dir }}"
      register: verify_back
      changed_when: false
      failed_when: >-
        verify_back.rc == 0 or 'Queue the nodes' in verify_back.stdout
        or 'cannot read the data' not in (verify_back.stdout + verify_back.stderr) | split | join(' ')

- name: Verify that all nodes run the current package
  hosts: dc1
  gather_facts: false
  tasks:
    - name: Compare the node's version with the package's
      ansible.builtin.import_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: now
