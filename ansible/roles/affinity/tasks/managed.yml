---
- name: Change the agent together with its proxy
  ansible.builtin.import_role:
    name: agent
    tasks_from: proxy
  vars:
    agent_proxy_request: "{{ affinity_request }}"
