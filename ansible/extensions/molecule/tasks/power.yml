---
- name: "Power the hosts {{ power_state }}"
  ansible.builtin.command:
    argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, "{{ power_state }}", "{{ lab_name }}", "{{ item }}"]
    chdir: "{{ lab_source }}"
  loop: "{{ power_hosts }}"
  changed_when: true
