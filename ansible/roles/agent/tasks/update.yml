---
- name: Upgrade the package of a host without a node
  when: agent_upgrade_due | default(false)
  block:
    - name: Install the package
      ansible.builtin.include_role:
        name: install
        tasks_from: package

    - name: Record the upgrade
      ansible.builtin.set_fact:
        agent_upgrade_due: false

- name: Update the agents
  ansible.builtin.import_tasks: apply.yml

- name: Verify the agents
  ansible.builtin.import_tasks: verify.yml
