---
- name: Copy the package to the host
  ansible.builtin.import_tasks: copy.yml

- name: Install the package
  ansible.builtin.import_tasks: package.yml
