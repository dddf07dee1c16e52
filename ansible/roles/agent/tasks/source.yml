---
- name: Find the nodes outside this play that are down
  ansible.builtin.include_role:
    name: facts
    tasks_from: probe
  vars:
    facts_probe_hosts: "{{ agent_peers }}"
  when: agent_peer_states | length == 0 and agent_peers | difference(hostvars['localhost'].facts_probed | default([])) | length > 0

# Only the nodes show how far a migration or a rotation has progressed. The inventory has its goal.
- name: Inspect the nodes outside this play
  ansible.builtin.command:
    argv: [python3, -I, "-", inspect]
    stdin: "{{ agent_script }}"
  loop: "{{ [] if agent_peer_states else agent_peers | reject('in', hostvars['localhost'].facts_down | default([])) | list }}"
  delegate_to: "{{ item }}"
  register: agent_outside
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  # Otherwise any_errors_fatal still aborts the play on an unreachable host.
  ignore_errors: true
  check_mode: false
  vars:
    ansible_ssh_timeout: 10

# That node may have missed a rotation of the CA.
- name: Select the node whose files the agents follow
  ansible.builtin.set_fact:
    agent_source: "{{ agent_node | combine({'authority': agent_authority} if agent_authority and agent_node.authority | default('') else {}) }}"
  vars:
    agent_authority: "{{ hostvars['localhost'].configure_secrets.nodes[(agent_peers + [''])[0]].authority | default('') }}"
    agent_node: >-
      {{ (agent_peer_states + agent_outside.results | default([]) | map(attribute='stdout', default='') | select
          | map('from_json') | selectattr('has_node') | list + [{}]) | first }}
