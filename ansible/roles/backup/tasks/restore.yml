---
- name: Generate a unique lineage
  ansible.builtin.set_fact:
    backup_lineage: "restored-{{ now(utc=true, fmt='%Y%m%dt%H%M%S') }}"
  run_once: true

# A failure on one host sends all hosts to the rescue. That needs a play without max_fail_percentage, and a block
# without run_once: with either, Ansible ends the play first.
- name: Restore all nodes, or none
  any_errors_fatal: true
  block:
    - name: Check the file
      ansible.builtin.import_tasks: check_file.yml

    - name: Verify that the callers keep their access
      ansible.builtin.import_tasks: check_secrets.yml

    - name: Check the free space
      ansible.builtin.import_tasks: check_space.yml

    # The new cluster gets its name and its members from this file.
    - name: Verify that the configuration matches the inventory
      ansible.builtin.fail:
        msg: >-
          {{ backup_config }} {{ 'describes ' ~ backup_configured if backup_host_cluster else 'is missing' }}, and the inventory describes
          {{ backup_expected }}. Correct the inventory, or run site.yml first (remove_node.yml before it for a lost host)
      when: backup_configured != backup_expected
      vars:
        backup_configured: >-
          {{ backup_host_cluster.name | default('') }}/{{ backup_host_cluster.datacenter | default('dc1') }} with
          {{ backup_host_cluster.controllers | default([]) | length }} nodes
        backup_expected: "{{ facts_cluster }}/{{ facts_datacenter }} with {{ facts_peers | length }} nodes"

    - name: Copy the backup to every node
      ansible.builtin.copy:
        src: "{{ backup_path }}"
        dest: "{{ backup_scratch }}/restore.snap"
        mode: "0600"
      diff: false # a diff would read the file into memory, and print it

    - name: Run a trial restore in a temporary directory before stopping any node
      ansible.builtin.command:
        argv: >-
          {{ ['sh', '-c', lookup('ansible.builtin.file', 'trial.sh'), 'trial', backup_data, facts_node.name, backup_owner] + backup_restore_command }}
        expand_argument_vars: false
      changed_when: false

    - name: Record that nodes may be stopped from here on
      ansible.builtin.set_fact:
        backup_stopped: true

    - name: Stop all nodes
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: stopped

    - name: Restore the data directory, and move the old data aside
      ansible.builtin.command:
        argv: "{{ backup_restore_command + ['--data-dir', backup_data, '--force'] }}"
      changed_when: true

    - name: Set the owner of the data directory
      ansible.builtin.file:
        path: "{{ backup_data }}"
        state: directory
        recurse: true
        owner: "{{ backup_owner }}"
        group: "{{ backup_owner }}"
        mode: u=rwX,go=

    - name: Record that all nodes have the restored data
      ansible.builtin.set_fact:
        backup_replaced: true

    - name: Start all nodes
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: started
        enabled: true
        no_block: true

    - name: Remove the backup from the hosts
      ansible.builtin.file:
        path: "{{ backup_scratch }}/restore.snap"
        state: absent
  rescue:
    - name: Recover the datacenter
      ansible.builtin.include_tasks: recover.yml

    - name: Report the failure and the state of the datacenter
      ansible.builtin.fail:
        msg: "{{ backup_report }}"
      run_once: true
