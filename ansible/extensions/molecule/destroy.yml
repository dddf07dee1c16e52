---
- name: Remove the hosts, and all that was made for them
  hosts: localhost
  gather_facts: false
  vars_files: [inventory/group_vars/all.yml]
  tasks:
    - name: Remove them
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, down, "{{ lab_name }}"]
        chdir: "{{ lab_source }}"
      changed_when: true
