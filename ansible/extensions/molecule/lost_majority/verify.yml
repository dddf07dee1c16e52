---
- name: Verify that the new cluster has the data of the surviving node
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

    - name: Verify that every node has the key
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/kv/kept?raw"
        return_content: true
      register: lost_majority_key
      failed_when: lost_majority_key.content != 'by the one that is left'

    - name: Verify that the cluster has a new lineage
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/status"
      register: lost_majority_status
      failed_when: not lost_majority_status.json.lineage.startswith('restored-')

    - name: Verify that writes succeed
      ansible.builtin.command:
        argv: [rocinante, kv, put, "after/{{ inventory_hostname }}", "1", --cluster, "{{ facts_endpoints }}"]
      changed_when: true
