---
# Debian's installer maps a host's own name to 127.0.1.1, and by default a node listens on the addresses of its name.
- name: Resolve the node's name on its host
  ansible.builtin.command:
    argv: [sh, -c, 'getent ahosts "$1" | cut -d " " -f 1 | sort -u | xargs; hostname --all-ip-addresses', resolve, "{{ facts_node.address }}"]
    expand_argument_vars: false
  register: facts_resolved
  changed_when: false
  check_mode: false

- name: Listen on the addresses under which the other nodes know this one
  when: facts_own_addresses | length > 0 and facts_own_addresses | reject('match', facts_loopback) | list | length == 0
  block:
    - name: Find the nodes outside this run that are down
      ansible.builtin.include_tasks: probe.yml
      vars:
        facts_probe_hosts: "{{ facts_nodes | map(attribute='host') | reject('in', ansible_play_hosts_all) | list }}"

    - name: Resolve the node's name on the other nodes
      ansible.builtin.command:
        argv: [getent, ahosts, "{{ facts_node.address }}"]
      loop: "{{ (facts_peers + facts_nodes) | map(attribute='host') | unique | reject('in', [inventory_hostname] + facts_probe_known.facts_down) | list }}"
      delegate_to: "{{ item }}"
      register: facts_resolved_elsewhere
      changed_when: false
      failed_when: false
      ignore_unreachable: true
      # Otherwise any_errors_fatal still aborts the play on an unreachable host.
      ignore_errors: true
      check_mode: false
      vars:
        ansible_ssh_timeout: 10

    - name: Verify that the other nodes resolve the name to this host
      ansible.builtin.fail:
        msg: >-
          Nothing was done. {{ facts_node.address }} resolves to {{ facts_own_addresses | join(', ') }} on its own host, and no
          other node resolves it to an address of that host. Correct the name, or set rocinante_listen
      when: facts_nodes | length > 1 and facts_public_addresses | length == 0

    - name: Warn that a single node is reachable only locally
      ansible.builtin.debug:
        msg: >-
          WARNING: {{ facts_node.address }} resolves to {{ facts_own_addresses | join(', ') }} on its own host, so only that host
          can reach the node. Set rocinante_listen to change that.
      when: facts_nodes | length == 1

    - name: Record the addresses
      ansible.builtin.set_fact:
        facts_node: "{{ facts_listening_node }}"
        facts_peers: >-
          {%- set found = [] -%}
          {%- for node in facts_peers -%}
          {%- set _ = found.append(facts_listening_node if node.host == inventory_hostname else node) -%}
          {%- endfor -%}
          {{ found }}
      vars:
        facts_listening_node: "{{ facts_node | combine({'listen': facts_public_addresses + facts_own_addresses}) }}"
      when: facts_nodes | length > 1
