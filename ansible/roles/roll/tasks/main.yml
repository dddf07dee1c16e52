---
- name: Roll one node
  block:
    - name: Ask whether its datacenter can do without it
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_spare: true

    - name: Hand leadership over
      ansible.builtin.command:
        argv: [rocinante, leader, transfer, --cluster, "{{ facts_endpoints }}"]
      changed_when: true
      when: roll_hand_over and gate_leader == facts_node.name

    # Ansible runs no rescue after a lost connection or Ctrl-C, so this is then the last message.
    - name: Print the recovery command
      ansible.builtin.debug:
        msg: "{{ roll_hint_interrupted }}"
      when: roll_hand_over

    - name: Record that the node may need recovery from here on
      ansible.builtin.set_fact:
        roll_touched: true

    - name: Act
      ansible.builtin.include_role:
        name: "{{ roll_role }}"
        tasks_from: "{{ roll_tasks }}"

    - name: Wait until its datacenter is well again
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

    - name: Bring the node back
      ansible.builtin.include_tasks: recover.yml
      when: roll_touched | default(false)

    - name: Stop the roll here
      ansible.builtin.fail:
        msg: >-
          The {{ roll_what }} of {{ inventory_hostname }} failed in the task "{{ roll_failed_task }}": {{ roll_error }}.
          The nodes after it were not touched. {{ roll_hints | select | join(' ') }}
