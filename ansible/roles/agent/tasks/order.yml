---
# A change that breaks an agent then stops the run while the active hosts are untouched.
- name: Queue the hosts, with failed updates first and active gateways and directors last
  ansible.builtin.set_fact:
    agent_queue: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr(agent_order_filter | default('agent_state'))
         | sort(attribute='agent_state.unverified', reverse=true) | sort(attribute='agent_state.active')
         | map(attribute='inventory_hostname') | list }}
  delegate_to: localhost
  delegate_facts: true
  run_once: true
