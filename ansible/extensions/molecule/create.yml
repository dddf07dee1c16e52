---
- name: Create the hosts of the inventory
  hosts: localhost
  gather_facts: false
  vars_files: [inventory/group_vars/all.yml]
  tasks:
    - name: Build the test packages
      ansible.builtin.command:
        argv: "{{ [lab_tool_python, '-m', 'tests.e2e.hosts', 'packages'] + lab_package_options }}"
        chdir: "{{ lab_source }}"
      changed_when: true

    - name: Create and boot the hosts
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, up, "{{ lab_name }}", --data-disks, --layout, "{{ lab_layout | to_json }}"]
        chdir: "{{ lab_source }}"
      changed_when: true
      vars:
        # A host's name is that of its subnet, such as its datacenter, and a letter.
        lab_layout: >-
          {%- set layout = {} -%}
          {%- for host in groups['all'] | select('match', 'dc') | sort -%}
          {%- set _ = layout.setdefault(host[:-1], []).append(host) -%}
          {%- endfor -%}
          {{ layout }}
