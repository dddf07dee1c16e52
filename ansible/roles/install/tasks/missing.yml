---
- name: Compare the package with the installed version
  ansible.builtin.import_tasks: versions.yml
  vars:
    install_keeps_version: true

# The caller leaves such a host unchanged, and fails with this text.
- name: Record whether the host has another version # noqa: var-naming[no-role-prefix]  (for the summary)
  ansible.builtin.set_fact:
    install_mismatch: >-
      {{ 'the host has %s, but %s is %s (playbooks/upgrade.yml replaces it)' | format(install_version, install_label, install_new_version)
         if install_differs else '' }}
    facts_next_step: "{{ 'Run upgrade.yml, because %s has another version.' | format(inventory_hostname) if install_differs else '' }}"
  vars:
    install_differs: "{{ install_is_present and install_version != install_new_version }}"

- name: Install the package unless another version is installed
  ansible.builtin.include_tasks: first.yml
  when: not install_is_present or install_version == install_new_version and not install_is_complete
