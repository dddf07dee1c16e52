---
- name: Update one node
  block:
    - name: Verify that the datacenter is healthy and can lose a node
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_spare: "{{ not rocinante_allow_downtime | default(false) | bool }}"

    - name: Transfer leadership
      ansible.builtin.command:
        argv: [rocinante, leader, transfer, --cluster, "{{ facts_endpoints }}"]
      changed_when: true
      when: gate_leader == facts_node.name and facts_peers | length > 1

    # Ansible runs no rescue after a lost connection or Ctrl-C, so this is then the last message.
    - name: Print the recovery command
      ansible.builtin.debug:
        msg: "{{ roll_hint_interrupted }}"

    - name: Record that the node may need recovery from here on
      ansible.builtin.set_fact:
        roll_touched: true

    - name: Run the action
      ansible.builtin.include_role:
        name: "{{ roll_role }}"
        tasks_from: "{{ roll_tasks }}"

    - name: Wait until the datacenter is healthy again
      ansible.builtin.include_role:
        name: gate

    - name: Record that the node needs no recovery
      ansible.builtin.set_fact:
        roll_touched: false
  rescue:
    - name: Record the failure
      ansible.builtin.set_fact:
        roll_failed_task: "{{ ansible_failed_task.name }}"
        roll_error: "{{ ansible_failed_result.msg | default('see above') | string | trim | regex_replace('[.]$', '') }}"

    - name: Recover the node
      ansible.builtin.include_tasks: recover.yml
      when: roll_touched | default(false)

    - name: Abort the rolling update
      ansible.builtin.fail:
        msg: >-
          The {{ roll_what }} of {{ inventory_hostname }} failed in the task "{{ roll_failed_task }}": {{ roll_error }}.
          The remaining nodes were not changed. {{ roll_hints | select | join(' ') }}
