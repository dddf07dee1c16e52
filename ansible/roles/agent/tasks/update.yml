---
- name: Upgrade the package of a host without a node
  when: agent_upgrade_due | default(false)
  block:
    - name: Take the host out of service for the upgrade
      ansible.builtin.include_tasks: before.yml
      vars:
        agent_interrupts: true
        agent_interrupts_forwarding: true
      when: agent_has_hooks or agent_forwards

    - name: Install the package
      ansible.builtin.include_role:
        name: install
        tasks_from: package

    - name: Record the upgrade
      ansible.builtin.set_fact:
        agent_upgrade_due: false

- name: Update the agents and their proxy
  ansible.builtin.include_tasks: balancer.yml
  vars:
    agent_request: {}
  when: agent_state.has_proxy and not ansible_check_mode

- name: Update the agents
  when: not agent_state.has_proxy
  block:
    - name: Update the agents
      ansible.builtin.import_tasks: apply.yml

    - name: Verify the agents
      ansible.builtin.import_tasks: verify.yml
