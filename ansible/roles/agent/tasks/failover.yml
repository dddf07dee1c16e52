---
# Runs before a gateway's agent restarts, or one of its daemons reloads or stops.
- name: Check whether other gateways could continue the connections
  rocinante.cluster.balancer_host:
    step: check_failover
    allow_outage: "{{ agent_allow_outage }}"
  register: agent_failover

- name: Print the warnings about the failover
  ansible.builtin.import_tasks: notices.yml
  vars:
    agent_notices: "{{ agent_failover.notices }}"
