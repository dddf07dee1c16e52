---
- name: Start the users of the shop
  ansible.builtin.command:
    argv: >-
      {{ [lab_tool_python, '-m', 'tests.e2e.hosts.shoppers', lab_directory ~ '/shopping', '10.81.1.11', '10.81.1.12'] }}
    chdir: "{{ lab_source }}"
  async: "{{ lab_load_s }}"
  poll: 0
  register: shoppers_job
  changed_when: true

- name: Wait until the users are logged in
  ansible.builtin.wait_for:
    path: "{{ lab_directory }}/shopping"
    timeout: 180
