---
# No role configures the agents of this host, but they follow the cluster.
- name: Compare the package with the installed version
  ansible.builtin.include_tasks: plan.yml
  when: not agent_has_node

- name: Update the files
  ansible.builtin.include_tasks: refresh.yml
  when: agent_version_matches
