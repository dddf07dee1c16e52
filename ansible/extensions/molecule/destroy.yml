---
- name: Destroy the hosts and their resources
  hosts: localhost
  gather_facts: false
  vars_files: [inventory/group_vars/all.yml]
  tasks:
    - name: Remove the lab
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, down, "{{ lab_name }}"]
        chdir: "{{ lab_source }}"
      changed_when: true
