---
# For a run that changes agents without their nodes. site.yml removes the permissions that are no longer needed.
- name: Verify that the control machine has the current tokens
  ansible.builtin.fail:
    msg: >-
      The agents of {{ inventory_hostname }} were not changed. A node of {{ agent_datacenter }} does not accept the tokens of this machine
      ({{ agent_outdated_tokens | join(', ') }}). {{ facts_outdated_advice }}
  vars:
    agent_outdated_tokens: "{{ facts_callers | rocinante.cluster.list_outdated_tokens(agent_source.access) }}"
  when: agent_outdated_tokens | length > 0

- name: Verify that the cluster has been secured
  ansible.builtin.fail:
    msg: "The agents of {{ inventory_hostname }} were not changed. rocinante_secure is new to {{ agent_datacenter }}: run playbooks/rotate_secrets.yml"
  when: "'name: ansible-operator' not in agent_source.access"

- name: Find the nodes that are down
  ansible.builtin.import_role:
    name: facts
    tasks_from: probe
  vars:
    facts_probe_hosts: "{{ agent_peers }}"

- name: Grant the permissions that the agents need
  ansible.builtin.import_role:
    name: configure
    tasks_from: callers
    rolespec_validate: false
  vars:
    configure_caller_step: widen
    configure_caller_hosts: "{{ agent_peers | reject('in', facts_probe_known.facts_down) | list }}"
