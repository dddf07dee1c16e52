---
- name: What the writers saw
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Read the report
      ansible.builtin.slurp:
        src: "{{ lab_report }}"
      register: verify_file

    - name: Show it
      ansible.builtin.debug:
        var: verify_report
      vars:
        verify_report: "{{ verify_file.content | b64decode | from_json }}"

    - name: No write was lost or done twice, none failed, no gap was too long, and the leader was last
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

- name: What the upgrade has left
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Look for packages
      ansible.builtin.find:
        paths: /var/cache/rocinante
        patterns: "*.deb"
      register: verify_packages
      failed_when: verify_packages.matched != 2  # this one, and the one before

- name: The way back is closed once the data has the new format
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: The previous release is refused before any node stops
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

- name: All nodes run the current package
  hosts: dc1
  gather_facts: false
  tasks:
    - name: Compare the node's version with the package's
      ansible.builtin.import_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: now
