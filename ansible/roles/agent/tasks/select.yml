---
# For site.yml, after inspect.yml. A host with another version stays unchanged, and is not queued.
- name: Name the agents that are not deployed
  ansible.builtin.debug:
    msg: "NOTICE: {{ inventory_hostname }} does not run {{ item.unit }}. To deploy it, run playbooks/{{ item.group }}.yml"
  loop: "{{ [] if facts_group_prefix else agent_host_kinds | rejectattr('unit', 'in', agent_state.units) | list }}"
  loop_control:
    label: "{{ item.unit }}"

- name: Prepare the host for the roles of its agents
  ansible.builtin.include_tasks:
    file: "{{ 'prepare.yml' if agent_selected_roles else 'unmanaged.yml' }}"
  when: agent_selected_roles | length > 0 or agent_state.units | length > 0

- name: Select the roles of the host's agents
  ansible.builtin.set_fact:
    agent_roles: "{{ agent_selected_roles if agent_version_matches else [] }}"
    agent_due: "{{ agent_version_matches and (agent_due or agent_selected_roles | length > 0) }}"
