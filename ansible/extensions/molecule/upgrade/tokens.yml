---
- name: Verify anonymous access
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write without a token
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: ""
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc != 0

- name: Enable token authentication, also in a datacenter of one node
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_tokens: [first-0123456789abcdef]}
  tasks:
    - name: Verify that a malformed token is rejected
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_vars: {rocinante_tokens: [short, anonymous]}
        run_fails: true
        run_changes: false
        run_prints: [Validate the token format]

    - name: Verify that agents without a token block the rotation
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_fails: true
        run_changes: false
        run_prints: [The agents of dc1d present no token]

    - name: Rotate from anonymous access to the first token
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml
        run_vars: {rocinante_agent_token: first-0123456789abcdef}

- name: Verify that the first token is required
  hosts: dc1a:dc2a
  become: true
  gather_facts: false
  tasks:
    - name: Write with the first token
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "{{ ansible_host }}:7400"]
      environment:
        ROCINANTE_TOKEN: "first-0123456789abcdef"
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc != 0

    - name: Verify that a write without a token is rejected
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "{{ ansible_host }}:7400"]
      environment:
        ROCINANTE_TOKEN: ""
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc == 0 or 'token' not in rotate_put.stderr
