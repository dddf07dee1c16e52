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

    - name: Record whether the node lacks TLS or the generated callers, and whether a rotation is in progress
      ansible.builtin.set_fact:
        rotate_is_unsecured: "{{ facts_secrets.is_generated and configure_security.needs_securing }}"
        rotate_is_interrupted: "{{ facts_secrets.is_generated and configure_security.needs_rotation }}"

    # The old CA can go only once every client trusts the new one, and the run cannot reach those of rocinante_access.
    - name: Record whether the run replaces the CA too
      ansible.builtin.set_fact:
        rotate_adds_authority: "{{ rotate_has_secret }}"
        rotate_switches_authority: "{{ rotate_has_secret and not facts_secrets.has_own_callers and not ansible_check_mode }}"
      vars:
        rotate_has_secret: >-
          {{ facts_secrets.is_generated and facts_secrets.generates_authority
             and not hostvars.values() | map(attribute='rotate_is_unsecured', default=false) is any }}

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

# First, so that no holder of the old CA's key can intercept the new tokens.
- name: Introduce a new CA
  hosts:
    - rocinante
    - &adds_authority >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='rotate_adds_authority', default=false) is any else '!all' }}
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Trust both CAs
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: authority_accept

- name: Make the agents trust both CAs
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_scope: *adds_authority

- name: Make Prometheus trust both CAs
  ansible.builtin.import_playbook: update_prometheus.yml
  vars:
    agent_scope: *adds_authority

- name: Switch to the new CA
  ansible.builtin.import_playbook: switch_authority.yml
  vars:
    authority_scope: >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='rotate_switches_authority', default=false) is any else '!all' }}

# Its new tokens existed before this run, so they may have leaked too.
- name: Finish an interrupted rotation
  ansible.builtin.import_playbook: replace_tokens.yml
  vars:
    agent_scope: >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='rotate_is_interrupted', default=false) is any else '!all' }}

- name: Replace the tokens
  ansible.builtin.import_playbook: replace_tokens.yml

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
