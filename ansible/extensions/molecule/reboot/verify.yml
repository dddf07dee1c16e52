---
- name: It came back by itself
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

    - name: The data is on the mounted disk
      ansible.builtin.command:
        argv: [findmnt, --noheadings, --output=TARGET, "--target=/var/lib/rocinante/{{ facts_node.name }}/identity.json"]
      register: reboot_mount
      changed_when: false
      failed_when: reboot_mount.stdout != '/var/lib/rocinante/' ~ facts_node.name

    - name: What was written is on every node, read from its own state
      ansible.builtin.uri:
        url: "http://{{ facts_node.address }}:{{ facts_node.rest }}/v1/kv/before?raw"
        return_content: true
      register: reboot_key
      failed_when: reboot_key.content != 'the reboot'
