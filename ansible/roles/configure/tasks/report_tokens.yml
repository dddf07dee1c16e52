---
- name: Record that the tokens need a rotation # noqa: var-naming[no-role-prefix]  (for the summary)
  ansible.builtin.set_fact:
    facts_next_step: Run rotate_secrets.yml to give the nodes the tokens of rocinante_tokens.
  when: configure_tokens_differ

- name: Verify that the node has the tokens of the inventory
  ansible.builtin.fail:
    msg: >-
      The access tokens of {{ inventory_hostname }} differ from rocinante_tokens{{ ', so it still accepts any client' if configure_is_open else '' }}.
      Everything else was applied. To change them, run: ansible-playbook playbooks/rotate_secrets.yml
  when: configure_tokens_differ

- name: Warn that the permissions restrict nobody
  ansible.builtin.debug:
    msg: >-
      WARNING: {{ inventory_hostname }} gives full access to any client without a token, whatever rocinante_access says. Set
      rocinante_tokens without `anonymous`, and run playbooks/rotate_secrets.yml.
