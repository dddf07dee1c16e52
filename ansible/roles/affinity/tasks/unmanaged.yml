---
- name: Warn that the proxy needs new files
  ansible.builtin.debug:
    msg: >-
      WARNING: This run changes the agent's {{ affinity_plan.causes | join(' and ') }} on {{ inventory_hostname }}. Requests can fail or
      lose their sessions until its proxy has new files. Run this there, with the other options that you used before:
      {{ affinity_plan.commands | join(' && ') }}. With rocinante_affinity_proxy, the playbooks do that.
  vars:
    affinity_plan: "{{ agent_proxy_planned.stdout | default('{}', true) | from_json }}"
  when: affinity_plan.causes | default([]) | length > 0

- name: Validate the services file in check mode
  ansible.builtin.include_role:
    name: facts
    tasks_from: valid
  vars:
    facts_valid_command: [rocinante, agent, affinity, check]
    facts_valid_text: "{{ affinity_request.services }}"
  when: ansible_check_mode

- name: Validate and write the services file
  ansible.builtin.copy:
    content: "{{ affinity_request.services | string }}"
    dest: /etc/rocinante/services.yaml
    owner: root
    group: root
    mode: "0644"
    validate: rocinante agent affinity check %s

- name: Write the agent's options
  ansible.builtin.copy:
    content: "{{ affinity_request.options }}"
    dest: /etc/default/rocinante-affinity
    owner: root
    group: root
    mode: "0644"

# Upgrades would otherwise still replace the proxy's files.
- name: Leave the proxy to the operator
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: [/etc/rocinante/proxy.json, /etc/rocinante/proxy.previous.json]
