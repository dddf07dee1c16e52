---
- name: Update the package lists
  ansible.builtin.import_tasks: apt_lists.yml

- name: Install the distribution's packages
  ansible.builtin.apt:
    name: "{{ install_apt_names }}"
    install_recommends: false
    lock_timeout: "{{ install_lock_timeout_s }}"
  # Check mode does not update the lists.
  ignore_errors: "{{ ansible_check_mode }}"
