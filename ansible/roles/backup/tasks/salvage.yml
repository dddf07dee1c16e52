---
- name: Name the file
  ansible.builtin.set_fact:
    backup_salvage_file: >-
      {{ backup_directory }}/{{ rocinante_cluster }}-{{ rocinante_datacenter }}-salvaged-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}.snap
    backup_salvaging: true
    backup_stopped: true
  run_once: true

# See restore.yml for what the rescue needs.
- name: Save the newest remaining data
  any_errors_fatal: true
  block:
    - name: Stop all nodes
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: stopped

    - name: Remove what an earlier try left
      ansible.builtin.file:
        path: "{{ backup_scratch }}/salvage.snap"
        state: absent

    - name: Ask for the data
      ansible.builtin.stat:
        path: "{{ backup_data }}/identity.json"
        get_checksum: false
      register: backup_identity

    - name: Save what this node has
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
      # 65: made empty, or damaged, so it has nothing to give; the others may. Whatever else it is (no room, in use) could pass
      # over the node that goes furthest.
      failed_when: backup_salvaged.rc not in [0, 65]
      when: backup_identity.stat.exists

    - name: Say of whom nothing can be had
      ansible.builtin.debug:
        msg: "{{ inventory_hostname }} has nothing that can be saved: {{ backup_salvaged.stderr | trim }}"
      when: backup_identity.stat.exists and backup_salvaged.rc != 0

    - name: Note how far it goes
      ansible.builtin.set_fact:
        backup_reach: >-
          {{ (backup_salvaged.stdout | from_json) if backup_identity.stat.exists and backup_salvaged.rc == 0 else {} }}

    - name: Find the one that goes furthest
      ansible.builtin.set_fact:
        backup_best: >-
          {{ (ansible_play_hosts | map('extract', hostvars) | selectattr('backup_reach.term', 'defined')
              | sort(attribute='backup_reach.term,backup_reach.index') | map(attribute='inventory_hostname') | list)[-1:] }}

    - name: Refuse when no node has anything
      ansible.builtin.assert:
        that:
          - backup_best | length == 1
        fail_msg: >-
          No node of {{ rocinante_datacenter }} has data that can be saved
          ({{ (backup_salvaged.stderr | default('', true)).strip() or 'no data directory' }}). Restore a backup
        quiet: true

    - name: Bring it here
      ansible.builtin.include_tasks: bring.yml
      vars:
        backup_source: "{{ backup_scratch }}/salvage.snap"
        backup_target: "{{ backup_salvage_file }}"
      when: inventory_hostname == backup_best[0]

    - name: Say what it is
      ansible.builtin.debug:
        msg: >-
          {{ backup_best[0] }} goes furthest, term {{ backup_said.term }}, entry {{ backup_said.index }}: {{ backup_salvage_file }}.
          What only the lost nodes had is gone
      vars:
        backup_said: "{{ backup_reach }}"
      when: inventory_hostname == backup_best[0]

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
