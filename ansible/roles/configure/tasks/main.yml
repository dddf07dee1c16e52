---
- name: Record the options
  ansible.builtin.import_tasks: options.yml

# The entry point `check` may have found that the nodes have everything.
- name: Write the tokens and the certificates
  ansible.builtin.include_tasks: secrets.yml
  when: not configure_is_checked | default(false) or hostvars['localhost'].configure_secrets.writes | length > 0
  run_once: true

- name: Read the state of the node and its files
  ansible.builtin.command:
    argv: [python3, -I, "-", "{{ facts_node.name }}", /etc/rocinante]
    stdin: "{{ lookup('ansible.builtin.file', 'node_state.py') }}"
  register: configure_state_read
  changed_when: false
  check_mode: false

# write.yml corrects these facts if it runs.
- name: Record the state of the node
  ansible.builtin.set_fact:
    configure_tls_plain: "{{ configure_security.plain }}"
    configure_unit_state: "{{ configure_state.unit_state }}"
    configure_has_leftovers: "{{ configure_state.has_leftovers }}"
    configure_is_current: "{{ configure_state.has_loaded_files }}"
    configure_staged: false
    configure_restart_needed: false
    configure_written: {}

- name: Write the files and start the node, unless the host matches the inventory
  ansible.builtin.include_tasks: write.yml
  when: ansible_check_mode or not (configure_is_settled and configure_files_match)
