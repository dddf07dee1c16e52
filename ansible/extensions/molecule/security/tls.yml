---
# The agents also return to the inventory's token.
- name: Migrate from plaintext to TLS under load
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_tokens: [second-0123456789abcdef], rocinante_tls: true}
  tasks:
    - name: Start plaintext writers
      ansible.builtin.include_tasks: ../tasks/start_writers.yml
      vars:
        writers_environment: {ROCINANTE_TOKEN: second-0123456789abcdef}

    - name: Enable TLS on one node only, which keeps accepting plaintext
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_options: [--limit=dc1a]
        run_prints: ["dc1b, dc1c, dc1d may not use TLS yet"]

    - name: Accept both TLS and plaintext on all nodes
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_tls: both}

    - name: Check the writers
      ansible.builtin.include_tasks: ../tasks/stop_writers.yml
      vars:
        writers_restarts: 3

    - name: Disable plaintext, which needs no restart
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_omits: ["Restart the node]"]

    # The agents of dc1a are reloaded once more afterwards, because they share the node's configuration file.
    - name: Verify that the agents of both hosts were moved before plaintext was disabled
      ansible.builtin.assert:
        that: verify_moved | sort == ['dc1a', 'dc1d']
      vars:
        verify_moved: >-
          {{ run_result.stdout.partition('with plaintext disabled')[0]
             | regex_findall('Restart or reload the outdated agents[] *]+\schanged: .(dc1.)') }}

    - name: Verify that a second run changes nothing
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_changes: false

- name: Verify that the nodes accept only TLS
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Query the status over TLS
      ansible.builtin.command:
        argv: [rocinante, status, --output, json, --cluster, "{{ ansible_host }}:7400"]
      changed_when: false

    - name: Verify that plaintext gRPC is rejected with an explanation
      ansible.builtin.command:
        # Not with `rocinante`, which would find the host's CA file and use TLS.
        argv:
          - /opt/rocinante/bin/python3
          - -Ic
          - from rocinante.client import Client; Client("{{ ansible_host }}:7400").kv.get("x")
      register: verify_plain
      changed_when: false
      failed_when: verify_plain.rc == 0 or 'speaks TLS' not in verify_plain.stderr

    - name: Verify that plaintext HTTP is rejected
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/v1/status"
        status_code: 400

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: tls
