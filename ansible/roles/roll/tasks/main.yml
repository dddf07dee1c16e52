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

    - name: Act
      ansible.builtin.include_role:
        name: "{{ roll_role }}"
        tasks_from: "{{ roll_tasks }}"

    - name: Wait until its datacenter is well again
      ansible.builtin.include_role:
        name: gate
  rescue:
    - name: Stop the roll here
      ansible.builtin.fail:
        msg: >-
          The {{ roll_what }} of {{ inventory_hostname }} failed in the task "{{ ansible_failed_task.name }}":
          {{ ansible_failed_result.msg | default('see above') | string | trim | regex_replace('[.]$', '') }}.
          The nodes after it were not touched, and the cluster goes on with the others.
          {{ roll_hints | join(' ') }} Then run this again.
