---
- name: Check whether the excluded hosts respond
  ansible.builtin.ping:
  loop: "{{ facts_left_out }}"
  delegate_to: "{{ item }}"
  register: facts_pinged
  run_once: true
  ignore_unreachable: true
  # Otherwise any_errors_fatal and run_once still abort the play on an unreachable host.
  ignore_errors: true
  vars:
    ansible_ssh_timeout: 10

- name: Record the excluded hosts that are down
  ansible.builtin.set_fact:
    facts_absent: >-
      {{ facts_pinged.results | default([]) | selectattr('unreachable', 'defined') | selectattr('unreachable') | map(attribute='item') | list }}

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
