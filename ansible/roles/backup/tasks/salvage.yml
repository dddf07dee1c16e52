---
- name: Select the local directory
  ansible.builtin.import_tasks: directory.yml

- name: Set the backup file name
  ansible.builtin.set_fact:
    backup_salvage_file: >-
      {{ backup_directory }}/{{ rocinante_cluster }}-{{ rocinante_datacenter }}-salvaged-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}.snap
    backup_salvaging: true
    backup_stopped: true
  run_once: true

# See restore.yml for what the rescue needs.
- name: Save the most recent surviving data
  any_errors_fatal: true
  block:
    - name: Stop all nodes
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: stopped

    - name: Remove the file of an earlier attempt
      ansible.builtin.file:
        path: "{{ backup_scratch }}/salvage.snap"
        state: absent

    - name: Check for a data directory
      ansible.builtin.stat:
        path: "{{ backup_data }}/identity.json"
        get_checksum: false
      register: backup_identity

    - name: Save the node's data
      ansible.builtin.command:
        argv:
          - rocinante
          - snapshot
          - save
          - --output
          - json
          - --data-dir
          - "{{ backup_data }}"
          - "{{ backup_scratch }}/salvage.snap"
      register: backup_salvaged
      changed_when: true
      # Exit status 65 means that the data is empty or corrupt; other nodes may still have data. Ignoring any other
      # error (disk full, directory in use) could skip the node with the most recent data.
      failed_when: backup_salvaged.rc not in [0, 65]
      when: backup_identity.stat.exists

    - name: Report nodes without usable data
      ansible.builtin.debug:
        msg: "{{ inventory_hostname }} has no data that can be saved: {{ backup_salvaged.stderr | trim }}"
      when: backup_identity.stat.exists and backup_salvaged.rc != 0

    - name: Record the log position of the saved data
      ansible.builtin.set_fact:
        backup_position: >-
          {{ (backup_salvaged.stdout | from_json) if backup_identity.stat.exists and backup_salvaged.rc == 0 else {} }}

    - name: Select the node with the most recent data
      ansible.builtin.set_fact:
        backup_newest: >-
          {{ (ansible_play_hosts | map('extract', hostvars) | selectattr('backup_position.term', 'defined')
              | sort(attribute='backup_position.term,backup_position.index') | map(attribute='inventory_hostname') | list)[-1:] }}

    - name: Verify that at least one node has data
      ansible.builtin.assert:
        that:
          - backup_newest | length == 1
        fail_msg: >-
          No node of {{ rocinante_datacenter }} has data that can be saved
          ({{ (backup_salvaged.stderr | default('', true)).strip() or 'no data directory' }}). Restore a backup
        quiet: true

    - name: Fetch the salvaged data
      ansible.builtin.include_tasks: fetch.yml
      vars:
        backup_source: "{{ backup_scratch }}/salvage.snap"
        backup_target: "{{ backup_salvage_file }}"
      when: inventory_hostname == backup_newest[0]

    - name: Report the salvaged data
      ansible.builtin.debug:
        msg: >-
          {{ backup_newest[0] }} has the most recent data, term {{ backup_metadata.term }}, entry {{ backup_metadata.index }}: {{ backup_salvage_file }}.
          Writes that only the lost nodes stored are lost
      vars:
        backup_metadata: "{{ backup_position }}"
      when: inventory_hostname == backup_newest[0]

    - name: Choose the file for the restore
      ansible.builtin.set_fact:
        backup_file: "{{ backup_salvage_file }}"

    - name: Remove the copies on the hosts
      ansible.builtin.file:
        path: "{{ backup_scratch }}/salvage.snap"
        state: absent
  rescue:
    - name: Recover the datacenter
      ansible.builtin.include_tasks: recover.yml

    - name: Report the failure and the state of the datacenter
      ansible.builtin.fail:
        msg: "{{ backup_report }}"
      run_once: true
