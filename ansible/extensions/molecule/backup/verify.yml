---
- name: The state is that of the backup, on every node
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Collect what is known of all nodes
      ansible.builtin.import_role:
        name: facts

    - name: All is well
      ansible.builtin.import_role:
        name: gate

    - name: The key has its value of then
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/kv/kept?raw"
        return_content: true
      register: backup_key
      failed_when: backup_key.content != '1'

    - name: It is another cluster than before
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/status"
      register: backup_status
      failed_when: not backup_status.json.lineage.startswith('restored-')

    - name: The old data is still there
      ansible.builtin.find:
        paths: /var/lib/rocinante/{{ facts_node.name }}
        patterns: before-restored-*
        file_type: directory
      register: backup_before
      failed_when: backup_before.matched != 1

    - name: A write is taken
      ansible.builtin.command:
        argv: [rocinante, kv, put, "after/{{ inventory_hostname }}", "1", --cluster, "{{ facts_endpoints }}"]
      changed_when: true
