---
- name: Verify that the run includes all nodes that must change together
  ansible.builtin.assert:
    that:
      - facts_left_out | length == 0
    fail_msg: >-
      Nothing was done. This playbook changes how nodes authenticate each other, and {{ facts_left_out | join(', ') }}
      would be disconnected, because the run excludes them. Run it for all hosts, without --limit: ansible-playbook
      {{ facts_playbook }}
    quiet: true
  run_once: true
