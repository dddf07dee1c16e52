---
# A group with the prefix certainly means Rocinante's hosts, so all of them are selected. In another group, the agent
# must be deployed already, and the inventory must set an option of its role: otherwise it may be maintained by hand.
- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Select the host for the playbooks of its agents
  ansible.builtin.group_by:
    key: agent_selected_{{ item.group }}
  loop: "{{ agent_host_kinds }}"
  changed_when: false
  when: facts_group_prefix | length > 0 or item.unit in agent_state.units and agent_inventory_options | select('match', item.role ~ '_') | list | length > 0

- name: Name the agents that are not deployed
  ansible.builtin.debug:
    msg: "NOTICE: {{ inventory_hostname }} does not run {{ item.unit }}. To deploy it, run playbooks/{{ item.group }}.yml"
  loop: "{{ [] if facts_group_prefix else agent_host_kinds | rejectattr('unit', 'in', agent_state.units) | list }}"
  loop_control:
    label: "{{ item.unit }}"
