---
- name: Read the host's certificates
  ansible.builtin.import_tasks: tls_read.yml

# With --limit, or for a new host or datacenter, only other hosts know which CA the cluster uses.
- name: Read the certificates of the hosts outside this play
  ansible.builtin.command:
    argv: [python3, -I, -, read, /etc/rocinante/tls]
    stdin: "{{ configure_tls_host_script }}"
  loop: "{{ facts_nodes | map(attribute='host') | reject('in', ansible_play_batch) | list }}"
  delegate_to: "{{ item }}"
  register: configure_tls_outside
  run_once: true
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  # Otherwise run_once still aborts the play on an unreachable host.
  ignore_errors: true
  check_mode: false
  vars:
    # A host is often excluded because it is down.
    ansible_ssh_timeout: 15

- name: Compare the certificates with the inventory
  ansible.builtin.import_tasks: tls_plan.yml
