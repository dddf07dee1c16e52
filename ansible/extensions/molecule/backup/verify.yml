---
- name: Verify that every node has the data of the backup
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the cluster is healthy
      ansible.builtin.import_role:
        name: gate

    - name: Verify that the key has the value from the backup
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/kv/kept?raw"
        return_content: true
      register: backup_key
      failed_when: backup_key.content != '1'

    - name: Verify that the cluster has a new lineage
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/status"
      register: backup_status
      failed_when: not backup_status.json.lineage.startswith('restored-')

    - name: Verify that the old data was kept
      ansible.builtin.find:
        paths: /var/lib/rocinante/{{ facts_node.name }}
        patterns: before-restored-*
        file_type: directory
      register: backup_before
      failed_when: backup_before.matched != 1

    - name: Verify that writes succeed
      ansible.builtin.command:
        argv: [rocinante, kv, put, "after/{{ inventory_hostname }}", "1", --cluster, "{{ facts_endpoints }}"]
      changed_when: true
