---
roll_at_gate: "{{ 'is not healthy after' in roll_error }}"
# The names of the ready nodes when the health check failed, and after the recovery.
roll_serving_at_gate: >-
  {{ (gate_status.stdout | default('{}', true) | from_json).nodes | default([]) | selectattr('answered')
     | rejectattr('role', 'equalto', 'not_ready') | map(attribute='name') | list }}
roll_serving: >-
  {{ (roll_status.stdout | default('{}', true) | from_json).nodes | default([]) | selectattr('answered')
     | rejectattr('role', 'equalto', 'not_ready') | map(attribute='name') | list }}
roll_is_down: "{{ roll_touched | default(false) and facts_node.name not in roll_serving }}"
# The advice after a failure.
roll_hints:
  - "{{ roll_note }}"
  - "{{ roll_hint_gate if roll_at_gate else '' }}"
  - "{{ roll_hint_down if roll_is_down else roll_hint_serves if roll_touched | default(false) else roll_hint_untouched }}"
roll_hint_gate: >-
  Check the nodes named above, which may not include {{ facts_node.name }} (rocinante status; journalctl -u
  rocinante@NAME on their hosts).
roll_hint_untouched: "{{ facts_node.name }} was not stopped. Fix the cause, then run this again."
roll_hint_serves: >-
  {{ facts_node.name }} is serving (its log: journalctl -u rocinante@{{ facts_node.name }}). Fix the cause, then run this again.
roll_hint_interrupted: >-
  If this run is interrupted, {{ facts_node.name }} may stay stopped. Then run on {{ inventory_hostname }}:
  systemctl start rocinante@{{ facts_node.name }}
roll_hint_down: >-
  {{ facts_node.name }} is down. On {{ inventory_hostname }}, find the cause with journalctl -u rocinante@{{ facts_node.name }}.
  Bring it back with: {{ roll_install_command }}systemctl restart rocinante@{{ facts_node.name }}
# After a failed upgrade the install role names the package that the node needs first, if any.
roll_install_command: "{{ 'dpkg --install ' ~ install_recovery_file ~ ' && ' if install_recovery_file | default('') else '' }}"
