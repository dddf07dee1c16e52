---
- name: Find the file
  ansible.builtin.include_role:
    name: facts
    tasks_from: locate
  vars:
    facts_locate_variable: "{{ install_locate.variable }}"
    facts_locate_path: "{{ install_locate.path }}"
    facts_locate_directories: []

- name: Record the absolute path
  ansible.builtin.set_fact:
    install_located: "{{ facts_located }}"
