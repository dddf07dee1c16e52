---
- name: Upgrade the package of a host without a node
  when: agent_upgrade_due | default(false)
  block:
    - name: Run the operator's tasks before the upgrade
      ansible.builtin.include_tasks: before.yml
      vars:
        agent_interrupts: true
      when: agent_has_hooks

    - name: Install the package
      ansible.builtin.include_role:
        name: install
        tasks_from: package

    - name: Record the upgrade
      ansible.builtin.set_fact:
        agent_upgrade_due: false

- name: Update the agents and their proxy
  when: agent_state.has_proxy and not ansible_check_mode
  block:
    - name: Compare the proxy's files with the installed version
      ansible.builtin.import_tasks: proxy_plan.yml

    - name: Update and verify the agents and the proxy
      ansible.builtin.import_tasks: proxy.yml

- name: Update the agents
  when: not agent_state.has_proxy
  block:
    - name: Update the agents
      ansible.builtin.import_tasks: apply.yml

    - name: Verify the agents
      ansible.builtin.import_tasks: verify.yml
