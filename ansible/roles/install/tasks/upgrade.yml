---
- name: Wait for dpkg while the node still serves
  ansible.builtin.import_tasks: lock.yml

- name: Repeat the health check after waiting for dpkg
  ansible.builtin.include_role:
    name: gate
  vars:
    gate_spare: "{{ not rocinante_allow_downtime | default(false) | bool }}"
  when: install_lock.stdout | default('') == 'waited'

- name: Record that a failure must be reverted
  ansible.builtin.set_fact:
    install_revert_due: true

- name: Replace the package
  block:
    # Stop before the files are replaced, because a running process loads some of them lazily.
    - name: Stop the node
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: stopped

    - name: Install the package
      ansible.builtin.import_tasks: package.yml

    - name: Start the node
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: started
        daemon_reload: true
  rescue:
    - name: Record why the upgrade failed
      ansible.builtin.set_fact:
        install_error: >-
          {{ ansible_failed_task.name }}: {{ ansible_failed_result.msg | default('see above') | string | trim }}
          {{ ansible_failed_result.stderr | default('') | trim }}

    - name: Roll back to the previous package
      ansible.builtin.include_tasks: revert.yml

    - name: Replace the package and start the node
      ansible.builtin.fail:
        msg: "{{ install_error }}"
