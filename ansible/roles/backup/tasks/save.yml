---
- name: Name the file
  ansible.builtin.set_fact:
    backup_name: "{{ rocinante_cluster }}-{{ rocinante_datacenter }}-{{ now(utc=true, fmt='%Y%m%dT%H%M%SZ') }}.snap"
    backup_tried: true

- name: Save the state
  block:
    # From the leader: a node that is cut off or catching up also responds, with old data.
    - name: Ask the cluster for its state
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

    - name: Bring the file here
      ansible.builtin.include_tasks: bring.yml
      vars:
        backup_source: "{{ backup_scratch }}/{{ backup_name }}"
        backup_target: "{{ backup_directory }}/{{ backup_name }}"

    - name: Note that the datacenter is saved
      ansible.builtin.set_fact:
        backup_done: true

    - name: Say what it is
      ansible.builtin.debug:
        msg: >-
          {{ backup_directory }}/{{ backup_name }}: entry {{ backup_said.index }}, {{ backup_said['keys'] }} keys,
          {{ backup_said.flows }} flows, revision {{ backup_said.revision }}
      vars:
        backup_said: "{{ backup_saved.stdout | from_json }}"
  rescue:
    - name: Report the host that failed
      ansible.builtin.fail:
        msg: "{{ inventory_hostname }} could not save {{ rocinante_datacenter }}: {{ ansible_failed_result.stderr | default('') or ansible_failed_result.msg }}"
  always:
    - name: Remove the copy on the host
      ansible.builtin.file:
        path: "{{ backup_scratch }}/{{ backup_name }}"
        state: absent
