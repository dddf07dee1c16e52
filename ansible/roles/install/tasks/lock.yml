---
- name: Wait for dpkg's lock
  ansible.builtin.command:
    argv: [python3, -c, "{{ install_lock_script }}", "{{ install_lock_timeout_s }}"]
  register: install_lock
  changed_when: false

- name: Fail if dpkg stays locked
  ansible.builtin.fail:
    msg: >-
      another process, such as unattended-upgrades, has held dpkg's lock on {{ inventory_hostname }} for {{ install_lock_timeout_s }} s
      (lslocks names it; install_lock_timeout_s sets the timeout)
  when: install_lock.stdout | default('') == 'timeout'
