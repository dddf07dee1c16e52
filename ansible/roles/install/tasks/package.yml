---
# The module waits for the lock only while it installs dependencies, not when it runs dpkg.
- name: Install the package with apt
  ansible.builtin.apt:
    deb: "{{ install_file }}"
    state: present
    # Needed to roll back an upgrade. Only upgrade.yml ever replaces one version with another.
    allow_downgrade: true
    lock_timeout: "{{ install_lock_timeout_s }}"
  register: install_result
  until: install_lock_error not in install_result.stderr | default('')
  retries: "{{ install_lock_retries }}"
  delay: 2
  when: not ansible_check_mode

# The module treats a package of the same version as installed, regardless of its state.
- name: Finish an interrupted installation
  ansible.builtin.include_tasks: dpkg.yml
  vars:
    install_dpkg_file: "{{ install_file }}"
  when: install_is_present and not install_is_complete and install_version == install_new_version and not ansible_check_mode
