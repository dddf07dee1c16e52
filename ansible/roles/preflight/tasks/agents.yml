---
# Included only if the inventory has problems. A host without rocinante_datacenter may use a cluster outside the inventory,
# whose tokens are unknown.
- name: Read the cluster configuration of the agents
  ansible.builtin.slurp:
    src: /etc/rocinante/rocinante.yaml
  loop: >-
    {{ preflight_agent_problems | selectattr('kind', 'equalto', 'token') | map(attribute='host') | map('extract', hostvars)
       | rejectattr('rocinante_datacenter', 'defined') | map(attribute='inventory_hostname') | list }}
  delegate_to: "{{ item }}"
  become: true
  register: preflight_agent_configs
  failed_when: false
  ignore_unreachable: true
  run_once: true

- name: Verify the services and the tokens of the agents
  ansible.builtin.fail:
    msg: "Nothing was done. {{ preflight_agent_messages | join('. ') }}"
  when: preflight_agent_messages | length > 0
  run_once: true
