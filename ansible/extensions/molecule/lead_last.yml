---
- name: Make the last node of each datacenter the leader, so that the rolling order is known
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Transfer leadership to the last node
      ansible.builtin.command:
        argv: [rocinante, leader, transfer, "{{ lead_last_nodes | last }}", --cluster, "{{ lead_last_endpoints }}"]
      register: lead_last_transfer
      changed_when: true
      failed_when: lead_last_transfer.rc != 0 and 'lead' not in lead_last_transfer.stderr
      when: inventory_hostname == lead_last_nodes | first
      vars:
        lead_last_nodes: "{{ groups[rocinante_datacenter] | sort }}"
        lead_last_endpoints: >-
          {{ lead_last_nodes | map('extract', hostvars, 'ansible_host') | map('regex_replace', '$', ':7400') | join(',') }}
