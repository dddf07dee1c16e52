---
- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Install the package and the files that all agents share
  ansible.builtin.import_tasks: prepare.yml

- name: Verify the version
  ansible.builtin.import_tasks: check_version.yml
