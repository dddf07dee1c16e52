---
- name: Prepare the host for an agent
  ansible.builtin.import_role:
    name: agent
    rolespec_validate: false

- name: Compare the host's files with the inventory
  ansible.builtin.import_role:
    name: agent
    tasks_from: proxy_plan
  vars:
    agent_proxy_request: "{{ affinity_request }}"

- name: Change the files
  ansible.builtin.include_tasks: "{{ 'managed.yml' if affinity_proxy else 'unmanaged.yml' }}"
  when: agent_proxy_planned.rc | default(1) != 0 or (agent_proxy_planned.stdout | from_json).changed

- name: Enable and start the agent
  ansible.builtin.import_role:
    name: agent
    tasks_from: start
    rolespec_validate: false
  vars:
    agent_unit: rocinante-affinity

- name: Verify the agents
  ansible.builtin.import_role:
    name: agent
    tasks_from: verify
    rolespec_validate: false
