---
- name: Compare the package with the installed version
  ansible.builtin.import_tasks: versions.yml

- name: Decide whether to replace the package
  ansible.builtin.set_fact:
    install_before: "{{ install_version }}"
    install_due: "{{ install_is_other }}"

- name: Copy the package to the host
  ansible.builtin.include_tasks: stage.yml
  when: install_due
