---
- name: Verify that both datacenters serve independently
  hosts: rocinante
  become: true
  gather_facts: false
  vars:
    verify_other: "{{ 'dc1' if rocinante_datacenter == 'dc2' else 'dc2' }}"
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the cluster is healthy
      ansible.builtin.import_role:
        name: gate

    - name: Verify that the unit is active
      ansible.builtin.command:
        cmd: systemctl is-active rocinante@{{ inventory_hostname }} # noqa: command-instead-of-module  (read-only)
      changed_when: false

    - name: Verify that the unit is enabled
      ansible.builtin.command:
        cmd: systemctl is-enabled rocinante@{{ inventory_hostname }} # noqa: command-instead-of-module  (read-only)
      changed_when: false

    - name: Write a key on one node
      ansible.builtin.command:
        argv: [rocinante, kv, put, where, "{{ rocinante_datacenter }}", --cluster, "{{ facts_endpoints }}"]
      changed_when: true
      when: inventory_hostname in ['dc1a', 'dc2a']

    - name: Read the key on all nodes
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/kv/where?raw"
        return_content: true
      register: where
      failed_when: where.content != rocinante_datacenter

    - name: Wait until the links are live
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/readyz?links"
      register: verify_links
      until: verify_links.status == 200
      retries: 60
      delay: 1

    - name: Write a flow, and wait until the other datacenter has it
      ansible.builtin.command:
        argv:
          - rocinante
          - flow
          - put
          - --protocol=tcp
          - --source={{ facts_node.address }}:41234
          - --destination=198.51.100.7:443
          - --until=applied:{{ verify_other }}
          - --cluster={{ facts_endpoints }}
      changed_when: true
      when: inventory_hostname in ['dc1a', 'dc2a']

    - name: Read the flow of the other datacenter on all nodes
      ansible.builtin.command:
        argv:
          - rocinante
          - flow
          - get
          - --protocol=tcp
          - --source={{ hostvars[verify_other + 'a'].facts_node.address }}:41234
          - --destination=198.51.100.7:443
          - --cluster={{ facts_node.address }}:{{ facts_node.port }}
      changed_when: false
