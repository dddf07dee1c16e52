---
- name: Read the files of a node
  ansible.builtin.import_tasks: source.yml

- name: Verify that the rotation does not revoke the token of an agent
  ansible.builtin.fail:
    msg: >-
      Nothing was done. The agents of {{ inventory_hostname }} present no token, or one that this rotation revokes. Set
      rocinante_agent_token for this host to a token of rocinante_access (and run site.yml), or to one of rocinante_tokens
  when: agent_presented | intersect(agent_source.accepted_tokens | default([])) | difference(agent_kept | map('hash', 'sha256')) | length > 0
  vars:
    agent_presented: "{{ [agent_used_token | hash('sha256')] if agent_used_token else agent_state.presented_tokens }}"
    agent_callers: "{{ hostvars[(agent_peers + [inventory_hostname])[0]].rocinante_access | default([]) }}"
    agent_kept: "{{ agent_inventory_tokens + agent_callers | map(attribute='name') | select('equalto', 'anonymous') | list }}"
