---
- name: Compare the package with the installed version
  ansible.builtin.import_tasks: versions.yml

# The agents' final check fails with this text.
- name: Record whether the host has another version
  ansible.builtin.set_fact:
    install_mismatch: >-
      {{ 'the host has %s, but %s is %s (playbooks/upgrade.yml replaces it)' | format(install_version, install_label, install_new_version)
         if install_is_present and install_version != install_new_version else '' }}

- name: Install the package unless another version is installed
  when: not install_is_present or install_version == install_new_version and not install_is_complete
  block:
    - name: Copy the package to the host
      ansible.builtin.import_tasks: copy.yml

    - name: Install the package
      ansible.builtin.import_tasks: package.yml
