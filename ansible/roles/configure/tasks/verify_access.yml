---
- name: Read the installed access tokens
  ansible.builtin.import_tasks: tokens.yml

# If the inventory sets no tokens, the operator may maintain the file.
- name: Verify that the node has the tokens of the inventory
  ansible.builtin.fail:
    msg: >-
      The access tokens of {{ inventory_hostname }} differ from rocinante_tokens{{ ', so it still accepts any client' if configure_is_open else '' }}.
      Everything else was applied. To change them, run: ansible-playbook playbooks/rotate_secrets.yml
  when:
    - rocinante_tokens is defined or configure_tokens != ['anonymous']
    - configure_tokens_file.stat.exists and configure_tokens_found != configure_tokens

- name: Warn that the permissions restrict nobody
  ansible.builtin.debug:
    msg: >-
      WARNING: {{ inventory_hostname }} gives full access to any client without a token, whatever rocinante_access says. Set
      rocinante_tokens without `anonymous`, and run playbooks/rotate_secrets.yml.
  when: configure_is_open and configure_access | length > 0

- name: Verify that the node rejects a missing or revoked token
  when: not configure_is_open and not ansible_check_mode and inventory_hostname not in gate_down | default([])
  block:
    # The CA is not checked, because these requests carry no valid secret.
    - name: Send requests to the node's address
      ansible.builtin.uri:
        url: "{{ 'http' if configure_tls_mode == 'false' else 'https' }}://{{ configure_rest_address }}/v1/login"
        headers: "{{ {} if item == 'anonymous' else {'Authorization': 'Bearer ' ~ item} }}"
        validate_certs: false
        use_proxy: false
        use_netrc: false
        status_code: [200, 401]
      loop: "{{ (['anonymous'] + configure_revoked | default([])) | unique }}"
      register: configure_login
      # A node loads the files shortly after the signal.
      until: configure_login.status == 401 or configure_login_is_listed
      retries: 5
      delay: 1
      no_log: true
  rescue:
    - name: Report that the node may be open
      ansible.builtin.fail:
        msg: >-
          {{ inventory_hostname }} did not reject a request with a missing or revoked token at {{ configure_rest_address }} (HTTP status
          {{ configure_login.results | select('failed') | map(attribute='status', default='unknown') | join(', ') }}).
          See journalctl -u rocinante@{{ facts_node.name }}, then run this again
