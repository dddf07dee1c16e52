---
- name: Verify that the node recovered automatically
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

    - name: Verify that the data is on the mounted disk
      ansible.builtin.command:
        argv: [findmnt, --noheadings, --output=TARGET, "--target=/var/lib/rocinante/{{ facts_node.name }}/identity.json"]
      register: reboot_mount
      changed_when: false
      failed_when: reboot_mount.stdout != '/var/lib/rocinante/' ~ facts_node.name

    - name: Verify that every node has the earlier write
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/kv/before?raw"
        return_content: true
      register: reboot_key
      failed_when: reboot_key.content != 'the reboot'
