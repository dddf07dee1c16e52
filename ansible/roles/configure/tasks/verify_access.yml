---
- name: Record how to log in # noqa: var-naming[no-role-prefix]  (for the summary)
  ansible.builtin.set_fact:
    facts_next_step: "{{ hostvars['localhost'].configure_secrets.next_step }}"
    facts_access: >-
      {{ {'Web UI of ' ~ rocinante_datacenter: configure_url ~ '/'}
         | combine({} if configure_security.is_open else {'Login token': configure_ssh ~ ' secret token'})
         | combine({} if configure_tls_mode == 'false' else configure_ca) }}
  vars:
    configure_ssh: ssh {{ ansible_host | default(inventory_hostname) }} sudo rocinante
    configure_ca: >-
      {{ {'CA for a browser': configure_ssh ~ ' secret ca --browser'} if configure_security.uses_secret else {'CA': configure_ssh ~ ' secret ca'} }}
  when: inventory_hostname == facts_peers | map(attribute='host') | select('in', ansible_play_hosts) | first

- name: Report an open node, or tokens that need a rotation
  ansible.builtin.include_tasks: report_tokens.yml
  when: configure_security.needs_rotation or configure_security.is_open

- name: Verify that the node rejects a missing or revoked token
  when: not configure_security.is_open and not ansible_check_mode and inventory_hostname not in gate_down | default([])
  block:
    # The CA is not checked, because these requests carry no valid secret.
    - name: Send requests to the node's address
      ansible.builtin.uri:
        url: "{{ configure_url }}/v1/login"
        headers: "{{ {} if item == 'anonymous' else {'Authorization': 'Bearer ' ~ item} }}"
        validate_certs: false
        use_proxy: false
        use_netrc: false
        status_code: [200, 401]
      loop: "{{ (['anonymous'] + configure_security.revoked) | unique }}"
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
          {{ inventory_hostname }} did not reject a request with a missing or revoked token at {{ configure_url }} (HTTP status
          {{ configure_login.results | select('failed') | map(attribute='status', default='unknown') | join(', ') }}).
          See journalctl -u rocinante@{{ facts_node.name }}, then run this again
