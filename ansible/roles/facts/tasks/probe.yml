---
# Ansible reports a task on an unreachable host as fatal, even if that is ignored. This module reports it as a result.
- name: Check which hosts respond
  ansible.builtin.wait_for_connection:
    timeout: 1 # one attempt, which lasts for up to the timeout of the connection
  loop: "{{ facts_probe_hosts | reject('in', facts_probe_known.facts_probed | default([])) | list }}"
  loop_control:
    loop_var: facts_probe_host
    label: "{{ facts_probe_host }} {{ 'does not respond' if facts_probe.msg | default('') is search(facts_probe_error) else 'responds' }}"
  delegate_to: "{{ facts_probe_host }}"
  register: facts_probe
  failed_when: false
  check_mode: false
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword
    ansible_ssh_timeout: "{{ facts_probe_timeout_s }}"

- name: Record which hosts are down
  ansible.builtin.set_fact:
    facts_probed: "{{ facts_probe_known.facts_probed | default([]) | union(facts_probe_hosts) }}"
    facts_down: "{{ facts_probe_known.facts_down | default([]) | union(facts_probe_failures) }}"
  delegate_to: localhost
  delegate_facts: true
