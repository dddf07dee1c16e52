---
- name: Name the hosts that this run left out
  ansible.builtin.debug:
    msg: >-
      WARNING: This run left out {{ facts_excluded | join(', ') }}. They keep their previous tokens, permissions, certificates
      and settings. When they are back, run site.yml to bring them up to date.
  run_once: true
  when: facts_excluded | length > 0
  vars:
    facts_excluded: "{{ facts_absent | default(groups[facts_group] | difference(ansible_play_hosts_all) | sort + facts_agents_left_out) }}"
