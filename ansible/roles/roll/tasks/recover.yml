---
# A node that serves with the change keeps it. The health check failed because of another node, so this one must not
# stop again.
- name: Revert the change
  when: roll_revert | length > 0 and not (roll_at_gate and facts_node.name in roll_serving_at_gate)
  # The node is started even if this fails, and the final message reports whether it serves.
  ignore_errors: true # noqa: ignore-errors
  block:
    - name: Run the revert tasks
      ansible.builtin.include_role:
        name: "{{ roll_role }}"
        tasks_from: "{{ roll_revert }}"

- name: Start the node if it is stopped
  ansible.builtin.systemd_service:
    name: "rocinante@{{ facts_node.name }}"
    state: started
  failed_when: false

- name: Set the deadline for the recovery
  ansible.builtin.set_fact:
    roll_deadline: "{{ now().timestamp() + gate_patience_s | default(120) | float }}"

- name: Wait until the node serves
  ansible.builtin.command:
    argv: [rocinante, status, --timeout, "5", --output, json, --cluster, "{{ facts_endpoints }}"]
  register: roll_status
  until: facts_node.name in roll_serving or now().timestamp() > roll_deadline | float
  retries: "{{ gate_patience_s | default(120) | int + 1 }}"
  delay: 2
  changed_when: false
  failed_when: false
  check_mode: false
