---
# A failure on one host must not abort the recovery of the others. backup_report describes the outcome.
- name: Recover the datacenter with the same data on all nodes # noqa: ignore-errors
  ignore_errors: true
  ignore_unreachable: true
  block:
    - name: Remove the files from the hosts
      ansible.builtin.file:
        path: "{{ backup_scratch }}/{{ item }}"
        state: absent
      loop: [restore.snap, salvage.snap]

    - name: Continue with the restored data if all nodes have it
      when: backup_replaced | default(false) and not ansible_check_mode
      block:
        - name: Start the restored nodes
          ansible.builtin.systemd_service:
            name: "rocinante@{{ facts_node.name }}"
            state: started
            enabled: true
            no_block: true

        - name: Wait for the restored nodes
          ansible.builtin.include_tasks: observe.yml

    - name: Decide whether to roll back
      ansible.builtin.set_fact:
        backup_rolling_back: "{{ backup_stopped | default(false) and not backup_serving and not ansible_check_mode }}"

    - name: Roll back to the previous data
      when: backup_rolling_back | bool
      block:
        - name: Stop the restored nodes
          ansible.builtin.systemd_service:
            name: "rocinante@{{ facts_node.name }}"
            state: stopped
          when: backup_replaced | default(false)

        # Restored nodes that were started may have acknowledged writes, so their data is kept.
        - name: Move the previous data back into place
          ansible.builtin.command:
            argv:
              - sh
              - -c
              - "{{ lookup('ansible.builtin.file', 'rollback.sh') }}"
              - rollback
              - "{{ backup_data }}"
              - "{{ backup_lineage | default('-') }}"
              - "{{ 'keep' if backup_replaced | default(false) else 'discard' }}"
            expand_argument_vars: false
          register: backup_rollback
          changed_when: true

        - name: Start the nodes that have the previous data
          ansible.builtin.systemd_service:
            name: "rocinante@{{ facts_node.name }}"
            state: started
            no_block: true
          when: inventory_hostname in backup_startable

        - name: Wait for the previous nodes
          ansible.builtin.include_tasks: observe.yml
