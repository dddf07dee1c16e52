---
# The advice after a failure.
roll_hints: "{{ [roll_hint_gate if roll_at_gate else roll_hint_host] + ([roll_hint_package] if roll_what == 'upgrade' else []) }}"
roll_at_gate: "{{ 'is not well after' in ansible_failed_result.msg | default('') | string }}"
roll_hint_gate: >-
  Look at the nodes that are named above, which may be others than {{ facts_node.name }} (rocinante status; journalctl -u
  rocinante@NAME on their hosts), and mend what is wrong.
roll_hint_host: "Look at the host (journalctl -u rocinante@{{ facts_node.name }}), and mend it."
# Not "the old one": after a way back that failed it is the newer one.
roll_hint_package: >-
  If {{ facts_node.name }} does not start with this package, install the one that it had before, {{ install_before | default('') }}
  (apt-get install --allow-downgrades /var/cache/rocinante/FILE.deb), and start the node.
