---
- name: Apply the prefixed inventory variables
  ansible.builtin.import_role:
    name: facts
    tasks_from: prefixed

- name: Inspect the agents
  ansible.builtin.command:
    argv: "{{ ['python3', '-I', '-', 'inspect'] + agent_virtual_addresses }}"
    stdin: "{{ agent_script }}"
  register: agent_inspection
  changed_when: false
  check_mode: false

- name: Record the state of the agents
  ansible.builtin.set_fact:
    agent_state: "{{ agent_inspection.stdout | from_json }}"
    agent_due: false
    agent_roles: []
