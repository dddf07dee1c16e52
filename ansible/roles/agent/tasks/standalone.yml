---
- name: Check the control machine, if the playbook is not one of the collection
  ansible.builtin.include_role:
    name: facts
    tasks_from: controller
  when: facts_summary is undefined
  run_once: true

- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Request the permissions that the role's agent needs
  ansible.builtin.set_fact:
    agent_permissions: "{{ agent_permissions | default([]) | union(query('rocinante.cluster.agent_permissions')) }}"

- name: Get the generated token
  ansible.builtin.import_tasks: secrets.yml

- name: Verify that the agents get a token
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} was not changed. It is in no group of agents, so it gets no generated token. Add it to the
      group of its agent, or set rocinante_agent_token
  when:
    - agent_peers | length > 0 and facts_secrets.is_generated and agent_used_token | length == 0
    - group_names | intersect(facts_agent_groups) | length == 0

- name: Install the package and the files that all agents share
  ansible.builtin.import_tasks: prepare.yml

- name: Verify the version
  ansible.builtin.import_tasks: check_version.yml
