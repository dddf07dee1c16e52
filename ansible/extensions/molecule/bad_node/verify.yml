---
- name: Verify that the upgrade stopped at the second node, which serves with its previous package
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Verify that only the first node has the new package
      ansible.builtin.command:
        cmd: dpkg-query --show --showformat=${db:Status-Status}/${Version} rocinante
      register: bad_node_version
      changed_when: false
      failed_when: >-
        bad_node_version.stdout is not match('installed/99[.]0[.]0$' if inventory_hostname == 'dc1a' else 'installed/(?!99[.])')

    - name: Verify that every node is ready
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/readyz"

    - name: Verify that writes succeed
      ansible.builtin.command:
        argv: [rocinante, kv, put, after, the bad node, --cluster, "{{ ansible_host }}:7400"]
      changed_when: true
