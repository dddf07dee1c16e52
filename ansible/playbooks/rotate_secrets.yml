---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_rotates: true
    summary_next_step: >-
      {{ 'If the CA is lost too, run both steps of rotate_authority.yml. site.yml needs it.' if rocinante_secrets_lost | default(false) | bool else '' }}

- name: Find the nodes to which rocinante_secure is new
  hosts: &secure_nodes >-
    {{ 'rocinante' if hostvars is defined and hostvars.values() | selectattr('facts_callers', 'defined') | list else '!all' }}
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the play includes all affected nodes
      ansible.builtin.import_role:
        name: facts
        tasks_from: whole
      vars:
        facts_common: rocinante_tokens
        facts_playbook: playbooks/rotate_secrets.yml

    - name: Record whether the node lacks TLS or the generated callers
      ansible.builtin.set_fact:
        rotate_is_unsecured: >-
          {{ 'name: ansible-operator' not in rotate_stored.access or rocinante_tls | string | lower == 'true' and 'plain: false' not in rotate_stored.yaml }}
      vars:
        rotate_stored: "{{ facts_stored.stdout | from_json }}"

- name: Enable TLS and give the agents their tokens, while the nodes still accept the previous callers
  ansible.builtin.import_playbook: site.yml
  vars:
    facts_rotates: true
    site_scope: >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='rotate_is_unsecured', default=false) is any else '!all' }}

- name: Run the preflight checks
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the play includes all affected nodes
      ansible.builtin.import_role:
        name: facts
        tasks_from: whole
      vars:
        facts_common: rocinante_tokens
        facts_playbook: playbooks/rotate_secrets.yml

    - name: Verify that a majority serves
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_majority: true
        gate_allow_alarms: true
        gate_except: "{{ facts_absent }}"

    - name: Queue the nodes for the rolling update
      ansible.builtin.import_role:
        name: roll
        tasks_from: order
      vars:
        roll_hand_over: false

- name: Verify that the agents keep their access
  hosts: "{{ facts_hosts_pattern }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Inspect the host
      ansible.builtin.import_role:
        name: agent
        tasks_from: inspect

    - name: Check the token
      ansible.builtin.include_role:
        name: agent
        tasks_from: check_token
      when: agent_state.units | length > 0

- name: Generate the next tokens
  hosts: *secure_nodes
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Replace the generated tokens
      ansible.builtin.include_role:
        name: facts
        tasks_from: secrets
        rolespec_validate: false
      vars:
        facts_rotates: true
        facts_secrets_step: rotate
      run_once: true

- name: Accept both the old and the new tokens, one node at a time
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_degraded: true
        roll_role: configure
        roll_tasks: accept
        roll_what: token rotation
        roll_hand_over: false

- name: Present the new token, one node at a time
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_degraded: true
        roll_role: configure
        roll_tasks: present
        roll_what: token rotation
        roll_hand_over: false

- name: Update the agents while the nodes accept both tokens
  ansible.builtin.import_playbook: update_agents.yml

- name: Give Prometheus its generated token
  hosts: >-
    {{ 'rocinante_prometheus' if hostvars is defined and hostvars.values() | selectattr('facts_scrapes', 'defined') | list else '!all' }}
  become: true
  gather_facts: false
  roles:
    - scrape

- name: Revoke the old tokens, one node at a time
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_degraded: true
        roll_role: configure
        roll_tasks: drop
        roll_what: token rotation
        roll_hand_over: false

- name: Finish the rotation on the control machine
  hosts: *secure_nodes
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Make the next tokens the current ones
      ansible.builtin.include_role:
        name: facts
        tasks_from: secrets
        rolespec_validate: false
      vars:
        facts_rotates: true
        facts_secrets_step: finish
      when: not ansible_check_mode
      run_once: true

- name: Verify the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_update_token: false

- name: Verify the result
  hosts: rocinante
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Verify the access tokens
      ansible.builtin.import_role:
        name: configure
        tasks_from: verify_access
      when: not ansible_check_mode
