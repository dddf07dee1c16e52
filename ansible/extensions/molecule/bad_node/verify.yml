---
- name: The roll stopped at the second node, which serves again with its previous package
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Only the first node has a new package
      ansible.builtin.command:
        cmd: dpkg-query --show --showformat=${db:Status-Status}/${Version} rocinante
      register: bad_node_version
      changed_when: false
      failed_when: >-
        bad_node_version.stdout is not match('installed/99[.]0[.]0$' if inventory_hostname == 'dc1a' else 'installed/(?!99[.])')

    - name: Every node runs
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/readyz"

    - name: A write is taken
      ansible.builtin.command:
        argv: [rocinante, kv, put, after, the bad node, --cluster, "{{ ansible_host }}:7400"]
      changed_when: true
