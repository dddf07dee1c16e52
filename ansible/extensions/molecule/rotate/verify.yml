---
- name: Verify the cluster after the rotation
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

    - name: Verify that the file has one token, readable only by the node's group
      ansible.builtin.stat:
        path: /etc/rocinante/tokens
        get_checksum: false
      register: verify_tokens
      failed_when: verify_tokens.stat.mode != '0640' or verify_tokens.stat.gr_name != 'rocinante' or verify_tokens.stat.size != 24

    - name: Verify that no node was restarted
      ansible.builtin.command:
        cmd: journalctl --unit rocinante@{{ facts_node.name }} --grep 'ready. the page is at' --output cat
      register: verify_starts
      changed_when: false
      failed_when: verify_starts.stdout_lines | length != 1
