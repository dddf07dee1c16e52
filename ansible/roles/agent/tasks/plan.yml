---
# Compares the package of a host without a node with the inventory's. With agent_upgrade, prepares its replacement.
- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Check the package of deployed agents
  when: agent_state.units | length > 0
  block:
    - name: Select the package
      ansible.builtin.import_tasks: package.yml

    - name: Compare the package with the installed version
      ansible.builtin.include_role:
        name: install
        tasks_from: "{{ 'plan_agents' if agent_upgrade | default(false) else 'missing' }}"
      when: rocinante_package is defined and (agent_peers | length > 0 or agent_nodes | length == 0)

    - name: Decide whether to upgrade the host
      ansible.builtin.set_fact:
        agent_upgrade_due: "{{ agent_upgrade | default(false) and install_due | default(false) }}"
