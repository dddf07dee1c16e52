---
# Brings a proxy, a gateway or a director to the state in agent_request. plugins/module_utils/balancers/procedure.py has the steps.
- name: Compare the balancer with its settings, and test new backends
  rocinante.cluster.balancer_host:
    step: plan
    request: "{{ agent_request }}"
    replace: "{{ agent_replace_files }}"
    allow_outage: "{{ agent_allow_outage }}"
  register: agent_plan
  failed_when: false

- name: Change the balancer, or print its warnings
  ansible.builtin.include_tasks: "{{ 'change.yml' if agent_plan.is_due | default(true) else 'notices.yml' }}"
  vars:
    agent_notices: "{{ agent_plan.notices }}"
  when: agent_plan.is_due | default(true) or agent_plan.notices | length > 0

# All of them, because they share the package, the token and the cluster configuration.
- name: Update the agents of the host
  ansible.builtin.import_tasks: apply.yml

- name: Verify the agents
  ansible.builtin.import_tasks: verify.yml
