---
- name: Create the hosts of the inventory
  hosts: localhost
  gather_facts: false
  vars_files: [inventory/group_vars/all.yml]
  tasks:
    - name: Build the test packages
      ansible.builtin.command:
        argv: "{{ [lab_tool_python, '-m', 'tests.e2e.hosts', 'packages'] + (['--previous'] if lab_previous else []) }}"
        chdir: "{{ lab_source }}"
      changed_when: true

    - name: Create and boot the hosts
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, up, "{{ lab_name }}", --data-disks, --layout, "{{ lab_layout | to_json }}"]
        chdir: "{{ lab_source }}"
      changed_when: true
      vars:
        lab_layout: >-
          {{ dict(lab_datacenters | zip(lab_datacenters | map('extract', groups))) }}
        lab_datacenters: "{{ groups | dict2items | map(attribute='key') | select('match', 'dc[0-9]+$') | sort }}"
