---
- name: Set the backup file name
  ansible.builtin.set_fact:
    backup_name: "{{ rocinante_cluster }}-{{ rocinante_datacenter }}-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}.snap"
    backup_tried: true

- name: Save the state
  block:
    - name: Save a snapshot
      ansible.builtin.command:
        argv:
          - rocinante
          - snapshot
          - save
          - --output
          - json
          - --cluster
          - "{{ backup_leader | last }}"
          - "{{ backup_scratch }}/{{ backup_name }}"
        creates: "{{ backup_scratch }}/{{ backup_name }}"
      register: backup_saved

    # This playbook refuses no release, so it does not rely on the command's own check.
    - name: Verify that the snapshot has every committed entry
      ansible.builtin.assert:
        that: (backup_saved.stdout | from_json)['index'] >= backup_status_nodes | map(attribute='commit') | max
        fail_msg: the snapshot lacks entries that were committed before the backup began
        quiet: true

    # The names are those of `rocinante snapshot backup`. ansible.json has the tokens that the agents use.
    - name: Archive the configuration and the secrets
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - >-
            umask 077 && cd "$2" && tar --create --dereference --file="$1" --transform='s/^rocinante.secret$/secret/'
            $(ls -d rocinante.yaml rocinante.secret secret tokens access.yaml tls/authority.crt ansible.json 2>/dev/null)
          - archive
          - "{{ backup_scratch }}/{{ backup_name }}.secrets.tar"
          - "{{ backup_config | dirname }}"
      changed_when: true

    - name: Fetch the secrets
      ansible.builtin.include_tasks: fetch.yml
      vars:
        backup_source: "{{ backup_scratch }}/{{ backup_name }}.secrets.tar"
        backup_target: "{{ backup_directory }}/{{ backup_name }}.secrets.tar"

    - name: Fetch the backup
      ansible.builtin.include_tasks: fetch.yml
      vars:
        backup_source: "{{ backup_scratch }}/{{ backup_name }}"
        backup_target: "{{ backup_directory }}/{{ backup_name }}"

    - name: Record that the datacenter is backed up
      ansible.builtin.set_fact:
        backup_done: true

    - name: Report the backup
      ansible.builtin.debug:
        msg: >-
          {{ backup_directory }}/{{ backup_name }}: entry {{ backup_metadata.index }}, {{ backup_metadata['keys'] }} keys,
          {{ backup_metadata.flows }} flows, revision {{ backup_metadata.revision }}.
          Keep it together with {{ backup_name }}.secrets.tar, which grants full access
      vars:
        backup_metadata: "{{ backup_saved.stdout | from_json }}"
  rescue:
    - name: Report the host that failed
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }} could not save {{ rocinante_datacenter }}: {{ ansible_failed_result.stderr | default('') or ansible_failed_result.msg }}"
  always:
    - name: Remove the copies on the host
      ansible.builtin.file:
        path: "{{ backup_scratch }}/{{ backup_name }}{{ item }}"
        state: absent
      loop: ["", .secrets.tar]
