---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml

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

    - name: Read the secrets
      ansible.builtin.import_role:
        name: configure
        tasks_from: secrets
      vars:
        configure_is_securing: true
        configure_only_plans: true

    - name: Record whether the node lacks TLS or the generated callers
      ansible.builtin.set_fact:
        rotate_is_unsecured: "{{ facts_secrets.is_generated and configure_security.needs_securing }}"

- name: Enable TLS and give the agents their tokens, while the nodes still accept the previous callers
  ansible.builtin.import_playbook: site.yml
  vars:
    configure_is_securing: true
    site_scope: >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='rotate_is_unsecured', default=false) is any else '!all' }}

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

- name: Introduce the new tokens
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Accept both the old and the new tokens
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: tokens_accept
        configure_is_securing: true

    - name: Present the new token
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: tokens_present
        configure_is_securing: true
      when: not ansible_check_mode

- name: Update the agents while the nodes accept both tokens
  ansible.builtin.import_playbook: update_agents.yml

- name: Give Prometheus its generated token
  hosts: >-
    {{ 'rocinante_prometheus' if 'rocinante_prometheus' in groups and hostvars is defined
       and hostvars['localhost'].configure_secrets.scrape_token | default('') else '!all' }}
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - scrape

- name: Finish the rotation
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Revoke the old tokens
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: tokens_revoke
        configure_is_securing: true
      when: not ansible_check_mode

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
