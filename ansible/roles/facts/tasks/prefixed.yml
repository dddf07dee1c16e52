---
# Other collections use names such as agent_token too. A fact overrides their inventory variable; a default would not.
- name: Give the prefixed variables precedence # noqa: var-naming[no-jinja]
  ansible.builtin.set_fact:
    "{{ item | regex_replace('^rocinante_', '') }}": "{{ lookup('ansible.builtin.vars', item) }}"
  loop: "{{ query('ansible.builtin.varnames', '^rocinante_') | intersect(facts_prefixed) }}"
  no_log: true
