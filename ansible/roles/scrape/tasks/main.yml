---
- name: Load the names of the agents' groups
  ansible.builtin.import_role:
    name: facts
    tasks_from: prefixed

- name: Verify that the run includes a node
  ansible.builtin.fail:
    msg: Nothing was done. The run includes no host of the group rocinante. Add at least one to --limit.
  when: scrape_nodes | length == 0

- name: Update the generated callers, and read the CAs that the nodes trust
  ansible.builtin.include_role:
    name: configure
    tasks_from: secrets
  when: facts_secrets.nodes is undefined
  run_once: true

# A dry run has not enabled TLS on the nodes.
- name: Verify that a CA was found for TLS
  ansible.builtin.fail:
    msg: Nothing was done. No node has a CA. Check that they are reachable, and run site.yml first.
  when: scrape_tls_hosts | length > 0 and scrape_authorities | length == 0 and not ansible_check_mode

- name: Validate the scrape token
  ansible.builtin.fail:
    msg: >-
      Nothing was done. scrape_token must be a token of 16 to 128 letters, digits and -._~+/. Create one with
      `openssl rand -base64 32`, add it to rocinante_access as the secret of a caller with `may: metrics`, and run site.yml.
  when: (scrape_token | length > 0 or scrape_token_hosts | length > 0) and scrape_used_token.partition('.MII')[0] is not match('[A-Za-z0-9._~+/-]{16,128}=*$')

- name: Create the directory
  ansible.builtin.file:
    path: "{{ scrape_directory }}"
    state: directory
    mode: "0755"

- name: Write the token
  ansible.builtin.copy:
    content: "{{ scrape_used_token }}"
    dest: "{{ scrape_directory }}/token"
    owner: "{{ scrape_owner }}"
    mode: "0600"
  no_log: true
  diff: false
  when: scrape_used_token | length > 0

- name: Write the CA file
  ansible.builtin.copy:
    content: "{{ scrape_authorities }}"
    dest: "{{ scrape_directory }}/authority.crt"
    mode: "0644"
  when: scrape_tls_hosts | length > 0

- name: Write the targets and the jobs
  ansible.builtin.template:
    src: "{{ item }}.j2"
    dest: "{{ scrape_directory }}/{{ item }}"
    mode: "0644"
  loop: [nodes.yml, agents.yml, scrape.yml]
  register: scrape_written

- name: Report that Prometheus must load the jobs # noqa: no-handler var-naming[no-role-prefix]  (for the summary)
  ansible.builtin.set_fact:
    facts_next_step: >-
      {{ scrape_directory }}/scrape.yml changed. Name it in scrape_config_files of prometheus.yml (before Prometheus 2.43,
      copy its jobs there), and reload Prometheus.
  when: scrape_written.results | last is changed
