---
- name: Query the state of the package
  ansible.builtin.command:
    cmd: dpkg-query --show --showformat=${db:Status-Status} rocinante
  register: uninstall_package
  changed_when: false
  failed_when: uninstall_package.rc not in [0, 1]
  check_mode: false

- name: Stop the units and remove the package
  when: uninstall_package.rc == 0 and uninstall_package.stdout != 'not-installed'
  block:
    # The package's prerm stops the node, the agents and the timers.
    - name: Remove the package and keep its data
      ansible.builtin.command:
        argv: [dpkg, --force-remove-reinstreq, --remove, rocinante]
      environment:
        LC_ALL: C.UTF-8
      register: uninstall_removed
      until: install_lock_error not in uninstall_removed.stderr | default('')
      retries: "{{ install_lock_retries }}"
      delay: 2
      changed_when: true
      when: uninstall_package.stdout != 'config-files'

    # On a purge that script deletes the logs and the agents' state. If dpkg kept the package's record instead, any
    # later clean-up of removed packages would run it.
    - name: Remove the package's purge script
      ansible.builtin.file:
        path: /var/lib/dpkg/info/rocinante.postrm
        state: absent

    - name: Purge the package's record and its files in /etc/default
      ansible.builtin.command:
        argv: [dpkg, --purge, rocinante]
      environment:
        LC_ALL: C.UTF-8
      register: uninstall_purged
      until: install_lock_error not in uninstall_purged.stderr | default('')
      retries: "{{ install_lock_retries }}"
      delay: 2
      changed_when: true
