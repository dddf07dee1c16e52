---
- name: Give the agents the nodes' token
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {agent_token: first-0123456789abcdef}
  tasks:
    - name: Preview the change
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: load_balancers.yml
        run_options: [--check, --diff]
        run_changes: true

    - name: Change the token of all agents of these hosts
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: load_balancers.yml
        run_options: [--diff]
        run_changes: true

    - name: Verify that the other agents need no further change
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rate_limits.yml
        run_options: [--diff]
        run_changes: false

- name: Rotate the token of the nodes and the agents
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_tokens: [second-0123456789abcdef], rocinante_agent_token: second-0123456789abcdef}
  tasks:
    - name: Rotate from the first token to the second
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml

- name: Verify that the second token is required
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write with the second token
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: "second-0123456789abcdef"
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc != 0

    - name: Verify that the first token is rejected
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: "first-0123456789abcdef"
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc == 0 or 'token' not in rotate_put.stderr

- name: Verify the cluster after the rotation
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Verify that the file has one token, readable only by the node's group
      ansible.builtin.stat:
        path: /etc/rocinante/tokens
        get_checksum: false
      register: verify_tokens
      failed_when: verify_tokens.stat.mode != '0640' or verify_tokens.stat.gr_name != 'rocinante' or verify_tokens.stat.size != 24

    - name: Verify that no node was restarted
      ansible.builtin.command:
        cmd: journalctl --unit rocinante@{{ inventory_hostname }} --grep 'ready. the page is at' --output cat
      register: verify_starts
      changed_when: false
      failed_when: verify_starts.stdout_lines | length != 1

- name: Verify that all agents present the new token
  hosts: load_balancers
  become: true
  gather_facts: false
  tasks:
    - name: Verify the token in the environment of each agent
      ansible.builtin.shell:
        cmd: grep -z ^ROCINANTE_TOKEN= /proc/$(systemctl show --property=MainPID --value {{ item }})/environ
      register: verify_environment
      changed_when: false
      failed_when: verify_environment.stdout.rstrip('\0') != 'ROCINANTE_TOKEN=second-0123456789abcdef'
      loop: [rocinante-haproxy, rocinante-ratelimit]

    - name: Verify that only root can read the token
      ansible.builtin.stat:
        path: /etc/rocinante/agents.env
        get_checksum: false
      register: verify_file
      failed_when: verify_file.stat.mode != '0600' or verify_file.stat.pw_name != 'root'

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: token
