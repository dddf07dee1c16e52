---
- name: Find the nodes that are down
  ansible.builtin.include_role:
    name: facts
    tasks_from: probe
  vars:
    facts_probe_hosts: "{{ agent_peers }}"
  when: agent_peers | difference(hostvars['localhost'].facts_probed | default([])) | length > 0

- name: Evacuate or return the host
  rocinante.cluster.balancer_host:
    step: "{{ agent_move }}"
    request: {place: "{{ agent_state.hostname }}"}
    allow_outage: "{{ agent_allow_outage or agent_is_retired | default(false) }}"
  delegate_to: "{{ agent_mover }}"
  throttle: 1
  register: agent_moved
  changed_when: false

# The summary would attribute the change of the delegated task to the node.
- name: "Move the traffic: {{ agent_move }}"
  ansible.builtin.debug:
    msg: "{{ agent_moved.message }}"
  changed_when: agent_moved.has_moved | default(false)
  when: agent_moved.message | default('') | length > 0

- name: Print the warnings about the failover
  ansible.builtin.import_tasks: notices.yml
  vars:
    agent_notices: "{{ agent_moved.notices }}"
