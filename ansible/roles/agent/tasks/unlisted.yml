---
# Runs on one node of each datacenter.
- name: List the agents that report to the datacenter
  ansible.builtin.command:
    argv: [rocinante, agent, list, --output=json]
  register: agent_reports
  changed_when: false
  failed_when: agent_reports.rc != 0 and not ansible_check_mode
  check_mode: false

- name: Name the agents that are not in the inventory # noqa: var-naming[no-role-prefix]  (the summary reads it)
  ansible.builtin.set_fact:
    facts_next_step: >-
      These agents report to {{ rocinante_datacenter }}, but are not in the inventory{{ ' or in this run' if ansible_limit is defined else '' }}:
      {{ agent_unlisted | join(', ') }}. They keep their previous services, and may still get clients. To retire a host, list it
      in the inventory and run uninstall.yml.
  vars:
    agent_unlisted: "{{ query('rocinante.cluster.unlisted_agents', agent_reports.stdout) }}"
  when: agent_reports.rc == 0 and agent_unlisted | length > 0
