---
# The same text for all nodes of a datacenter, so that the summary has it once.
- name: Warn that the cluster is open
  ansible.builtin.debug:
    msg: >-
      WARNING: The cluster of {{ rocinante_datacenter }} is open: it gives full access to any client without a
      token{{ ', whatever rocinante_access says' if configure_access else '' }}.
      {{ 'Run' if configure_security.needs_rotation else 'Remove rocinante_tokens from the inventory, and run' }} playbooks/rotate_secrets.yml.
  when: configure_security.is_open and [facts_node.listen | default(facts_node.address)] | flatten | reject('match', facts_loopback) | list | length > 0

- name: Record that the tokens need a rotation # noqa: var-naming[no-role-prefix]  (for the summary)
  ansible.builtin.set_fact:
    facts_next_step: Run rotate_secrets.yml to {{ 'give the nodes the tokens of rocinante_tokens' if configure_tokens else 'finish the rotation' }}.
  when: configure_security.needs_rotation

- name: Verify that the node has the tokens of the inventory
  ansible.builtin.fail:
    msg: >-
      The access tokens of {{ inventory_hostname }} differ from
      rocinante_tokens{{ ', so it still accepts any client' if configure_security.is_open else '' }}.
      Everything else was applied. To change them, run: ansible-playbook playbooks/rotate_secrets.yml
  when: configure_security.needs_rotation and configure_tokens | length > 0
