---
# Runs once: from the rescue of upgrade.yml, or from the roll role if the node started and then did not serve.
- name: Revert the upgrade
  when: install_revert_due | default(false)
  block:
    - name: Query the installed version after the failure
      ansible.builtin.command:
        cmd: dpkg-query --show --showformat=${db:Status-Status}/${Version} rocinante
      register: install_after
      changed_when: false
      failed_when: false

    - name: Check for the previous package
      ansible.builtin.stat:
        path: "{{ install_previous_file }}"
        get_checksum: false
      register: install_previous

    - name: Stop the node, which systemd may be restarting
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: stopped
      failed_when: false
      when: install_is_replaced

    - name: Reinstall the previous package
      when: install_is_replaced and install_previous.stat.exists
      # The node is started even if this fails, and the final message includes the command that finishes this step.
      ignore_errors: true # noqa: ignore-errors
      block:
        - name: Run dpkg
          ansible.builtin.import_tasks: dpkg.yml
          vars:
            install_dpkg_file: "{{ install_previous_file }}"

    - name: Start the node again
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: started
        daemon_reload: true
        # The roll role waits for it, and reports a node that stays down.
        no_block: true
      failed_when: false

    # Must be last, because it makes the block's condition false.
    - name: Record the outcome for the final message
      ansible.builtin.set_fact:
        install_revert_due: false
        install_revert_note: >-
          {{ inventory_hostname }}
          {% if not install_is_replaced %}still has {{ install_before }}.
          {% elif not install_previous.stat.exists %}cannot roll back to {{ install_before }}: copy that package to {{ install_previous_file }}.
          {% elif install_dpkg is failed %}could not roll back to {{ install_before }}.
          {% else %}was rolled back to {{ install_before }}.{% endif %}
        # The package that has to be installed before the node can start, if any.
        install_recovery_file: >-
          {{ '' if not install_is_replaced or install_previous.stat.exists and install_dpkg is succeeded else install_previous_file }}
