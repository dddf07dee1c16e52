---
# The same text for all nodes of a datacenter, so that the summary has it once.
- name: Warn that the cluster is open
  ansible.builtin.debug:
    msg: >-
      WARNING: The cluster of {{ rocinante_datacenter }} is open: it gives full access to any client without a
      token{{ ', whatever rocinante_access says' if configure_access else '' }}.
      {{ 'Run' if configure_tokens_differ else 'Remove `anonymous` from rocinante_tokens, and run' if rocinante_tokens is defined
         else 'Set rocinante_secure: true, and run' }} playbooks/rotate_secrets.yml.
  when: configure_is_open and [facts_node.listen | default(facts_node.address)] | flatten | reject('match', facts_loopback) | list | length > 0

- name: Record that the tokens need a rotation # noqa: var-naming[no-role-prefix]  (for the summary)
  ansible.builtin.set_fact:
    facts_next_step: >-
      Run rotate_secrets.yml to give the nodes {{ 'the generated tokens' if facts_callers is defined else 'the tokens of rocinante_tokens' }}.
  when: configure_tokens_differ

- name: Verify that the node has the tokens of the inventory
  ansible.builtin.fail:
    msg: >-
      The access tokens of {{ inventory_hostname }} differ from
      {{ 'the generated ones' if facts_callers is defined else 'rocinante_tokens' }}{{ ', so it still accepts any client' if configure_is_open else '' }}.
      Everything else was applied. To change them, run: ansible-playbook playbooks/rotate_secrets.yml
  when: configure_tokens_differ
