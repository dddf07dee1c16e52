---
- name: Read the token file
  ansible.builtin.slurp:
    src: /etc/rocinante/tokens
  register: configure_tokens_read
  failed_when: false
  no_log: true
  check_mode: false

- name: Report an open node, or tokens that need a rotation
  ansible.builtin.include_tasks: report_tokens.yml
  when: configure_tokens_differ or configure_is_open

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
