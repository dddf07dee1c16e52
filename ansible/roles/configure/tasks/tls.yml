---
# Again, because a play can use this role without its entry point check.
- name: Validate the TLS settings
  ansible.builtin.import_tasks: tls_check.yml

- name: Commands on this host speak plain text as long as all nodes take it
  ansible.builtin.file:
    path: /etc/rocinante/authority.crt
    state: absent
  when: configure_tls_word != 'true'

- name: Report the TLS files that would be replaced
  ansible.builtin.debug:
    msg: "A real run installs {{ configure_tls_result.pending | join(', ') }} in /etc/rocinante/tls"
  changed_when: true
  when: ansible_check_mode and configure_tls_word != 'false' and configure_tls_result.pending | length > 0

- name: Certificates
  when: configure_tls_word != 'false' and not ansible_check_mode
  block:
    - name: Create the CA of a cluster that has none
      ansible.builtin.include_tasks: authority.yml
      when: configure_tls_result.create

    - name: Install the certificate and the CA
      ansible.builtin.include_tasks: certificate.yml
      vars:
        configure_tls_action: configure
      # The result has no such list after a CA was created.
      when: configure_tls_result.pending | default(['all']) | length > 0

- name: Read the configuration that it has
  ansible.builtin.slurp:
    src: /etc/rocinante/rocinante.yaml
  register: configure_yaml_before
  failed_when: false
  check_mode: false

# A host that is new here takes plain text until all nodes speak TLS, as the others do.
- name: Take plain text too until all nodes speak TLS
  ansible.builtin.set_fact:
    configure_tls_plain: "{{ configure_tls_word == 'both' or 'plain: false' not in configure_tls_known }}"
  vars:
    configure_tls_own: "{{ configure_yaml_before.content | default('') }}"
    configure_tls_known: "{{ (configure_others_yaml if configure_is_new else configure_tls_own) | b64decode }}"

- name: Have commands on this host speak TLS, where nodes take nothing else
  ansible.builtin.copy:
    src: /etc/rocinante/tls/authority.crt
    dest: /etc/rocinante/authority.crt
    remote_src: true
    owner: root
    group: root
    mode: "0644"
  when: configure_tls_word == 'true' and not configure_tls_plain and not ansible_check_mode
