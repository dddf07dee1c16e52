---
# The rules apply only to packets from other hosts. A failure is no error, because the control machine need not be a client.
- name: Connect to the TCP services from the control machine
  ansible.builtin.wait_for:
    host: "{{ item.rpartition(':')[0] | trim('[]') }}"
    port: "{{ item.rpartition(':')[2] }}"
    connect_timeout: 3
    timeout: 3
  loop: "{{ (ansible_play_hosts | map('extract', hostvars) | map(attribute='agent_new_frontends', default=[]) | flatten | unique | list)[:8] }}"
  register: agent_connected
  failed_when: false
  run_once: true
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword

- name: Name the services that did not respond # noqa: var-naming[no-role-prefix]  (the summary reads it)
  ansible.builtin.set_fact:
    facts_next_step: >-
      Test {{ agent_silent | join(', ') }} from a client, because the control machine cannot connect. If that fails too, check the
      route to the address, the balancers' firewalls, and that the backends' responses pass through the balancer.
  vars:
    agent_silent: "{{ agent_connected.results | selectattr('msg', 'defined') | map(attribute='item') | list }}"
  when: agent_silent | length > 0
  run_once: true
