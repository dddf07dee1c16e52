---
- name: Rotate the CA under load
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_tokens: [second-0123456789abcdef], rocinante_tls: true}
  tasks:
    - name: Get the CA
      ansible.builtin.import_tasks: ../tasks/credentials.yml

    - name: Save the old CA certificate for the verification
      ansible.builtin.copy:
        src: "{{ lab_authority }}"
        dest: "{{ lab_directory }}/old.crt"
        mode: "0644"

    - name: Verify that a rotation on a subset of the hosts is rejected
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_authority.yml
        run_options: [--limit=dc1a]
        run_fails: true
        run_prints: ["dc1b, dc1c, dc1d would be disconnected"]

    - name: Start TLS writers that reload the CA file automatically
      ansible.builtin.include_tasks: ../tasks/start_writers.yml
      vars:
        writers_environment: {ROCINANTE_TOKEN: second-0123456789abcdef, ROCINANTE_CACERT: "{{ lab_authority }}"}

    - name: Run both steps
      ansible.builtin.import_tasks: ../tasks/rotate_authority.yml

    - name: Check the writers
      ansible.builtin.include_tasks: ../tasks/stop_writers.yml
      vars:
        writers_restarts: 0

    - name: Verify that the CA has changed
      ansible.builtin.command:
        argv: [openssl, verify, -CAfile, "{{ lab_directory }}/old.crt", "{{ lab_authority }}"]
      register: verify_old
      changed_when: false
      failed_when: verify_old.rc == 0

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: authority

- name: Begin the way back to plaintext
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_tokens: [second-0123456789abcdef], rocinante_tls: true}
  tasks:
    - name: Accept plaintext again
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_tls: both}

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: plaintext

    - name: Verify that the agents no longer use TLS
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            test ! -e /etc/rocinante/authority.crt
      changed_when: false
