---
- name: Find the excluded hosts that are down
  ansible.builtin.include_tasks: probe.yml
  vars:
    facts_probe_hosts: "{{ facts_left_out }}"
  when: facts_left_out | length > 0
  run_once: true

- name: Record the excluded hosts that are down
  ansible.builtin.set_fact:
    facts_absent: "{{ facts_left_out | select('in', facts_probe_known.facts_down | default([])) | list }}"

- name: Verify that the run includes all nodes that must change together
  ansible.builtin.assert:
    that:
      - facts_left_out | difference(facts_absent) | length == 0
    fail_msg: >-
      Nothing was done. This playbook changes how nodes authenticate each other, and
      {{ facts_left_out | reject('in', facts_absent) | join(', ') }} would be disconnected, because the run excludes them. Exclude
      only hosts that are down, or run it without --limit: ansible-playbook {{ facts_playbook }}
    quiet: true
  run_once: true
