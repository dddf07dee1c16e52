---
# site.yml prepares all hosts at once.
- name: Prepare the host
  ansible.builtin.include_tasks: standalone.yml
  when: not agent_prepared | default(false)

- name: Install the access token
  ansible.builtin.include_tasks:
    file: "{{ 'early_token.yml' if agent_token | length > 0 and agent_token_is_early else 'token.yml' }}"
  when: agent_has_config and agent_state.private_token_file != agent_token_text | hash('sha256')
