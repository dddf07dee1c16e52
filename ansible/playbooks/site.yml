---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_agent_roles: [affinity, balancer, director, gateway, ratelimit]

- name: Run the preflight checks on all hosts
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  pre_tasks:
    # First, because the other checks need a supported system.
    - name: Check the distribution and the architecture
      ansible.builtin.import_role:
        name: preflight
        tasks_from: platform
  roles:
    - role: facts
      vars:
        facts_all_hosts: true
        facts_may_start_over: true
    - preflight
  tasks:
    - name: Verify that no new host joins a running cluster
      ansible.builtin.include_role:
        name: membership
        tasks_from: check

    - name: Verify that the configuration does not partition the cluster
      ansible.builtin.include_role:
        name: configure
        tasks_from: check

    - name: Verify that a small datacenter needs no restart, or accepts the downtime
      ansible.builtin.include_role:
        name: configure
        tasks_from: check_restart
      when: facts_peers | length < 3 and not facts_identity.leftovers

    - name: Validate the backup schedule settings
      ansible.builtin.import_role:
        name: backup
        tasks_from: check_schedule

- name: Install and configure
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  vars_files: [../roles/facts/vars/main.yml]
  pre_tasks:
    - name: Remove a failed first deployment
      ansible.builtin.include_role:
        name: membership
        tasks_from: start_over
      when: facts_identity.leftovers | length > 0
  roles:
    - install
    - role: configure
      vars:
        configure_stage: true

- name: Wait for all datacenters
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Check the health and determine the restart order
      when: not ansible_check_mode
      block:
        # Before the health check, so that no fault of the cluster delays a revocation.
        - name: Reload tokens, permissions, datacenters and links
          ansible.builtin.include_role:
            name: configure
            tasks_from: reload
          when: configure_running.stdout_lines[:1] == ['active'] and (configure_staged or not configure_restart_needed)

        # Its settings may be the reason, and it has no vote that the cluster could miss.
        - name: Apply the settings of a node that has never joined
          when: configure_restart_needed and facts_identity.is_new
          block:
            - name: Restart the node
              ansible.builtin.include_role:
                name: configure
                tasks_from: activate

            - name: Record the restart
              ansible.builtin.set_fact:
                configure_restart_needed: false

        - name: Wait until the cluster is healthy
          ansible.builtin.include_role:
            name: gate
          vars:
            gate_except: "{{ facts_unreachable }}"

        - name: Reload a node that was still starting
          ansible.builtin.include_role:
            name: configure
            tasks_from: reload
          when: configure_running.stdout_lines[:1] in [['activating'], ['reloading']] and not configure_restart_needed

        - name: Remove configuration files left by a failed run
          ansible.builtin.include_role:
            name: configure
            tasks_from: clean
          when: not configure_restart_needed and (configure_staged or configure_running.stdout is search('[.](next|previous)$', multiline=true))

        - name: Queue the nodes that run with outdated settings
          ansible.builtin.include_role:
            name: roll
            tasks_from: order
          vars:
            roll_wanted: "{{ configure_restart_needed }}"

- name: Restart the nodes with outdated settings, one at a time
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_tasks: activate
        roll_revert: revert
        roll_note: >-
          Their new settings are staged in /etc/rocinante/rocinante.yaml.next, and have no effect on a reboot.
          {{ facts_node.name ~ ' has its previous configuration again.' if configure_reverted | default({}) is changed else '' }}
  tasks:
    - name: Remove the previous configuration
      ansible.builtin.include_role:
        name: configure
        tasks_from: clean

- name: Switch the clients to TLS once all nodes use it
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Decide whether to finish the migration to TLS
      ansible.builtin.set_fact:
        site_tls_only: "{{ site_tls_mode == 'true' and site_without_tls | length == 0 and configure_tls_plain and not ansible_check_mode }}"

    - name: Install or remove the clients' CA file
      ansible.builtin.include_role:
        name: configure
        tasks_from: "{{ 'tls_clients' if site_tls_only else 'plaintext_clients' }}"
      when: site_tls_only or site_tls_mode == 'both' and site_outside | length == 0

    - name: Report why plaintext is still accepted
      ansible.builtin.debug:
        msg: >-
          Nodes that accepted plaintext still accept it, because {{ site_without_tls | join(', ') }} may not use TLS
          yet. To finish the migration to TLS, run site.yml without --limit and with rocinante_tls set for all nodes.
      when:
        - site_tls_mode == 'true'
        - site_without_tls | length > 0
        - configure_tls_plain | default(false) | bool
  vars:
    site_tls_mode: "{{ rocinante_tls | default(false) | string | lower }}"
    site_outside: "{{ facts_peers | map(attribute='host') | difference(ansible_play_hosts_all) }}"
    # Nodes and agents outside this run, and nodes for which TLS is disabled.
    site_without_tls: >-
      {{ groups['rocinante'] | difference(ansible_play_hosts_all) | sort + facts_agents_left_out
         + ansible_play_hosts_all | map('extract', hostvars) | rejectattr('rocinante_tls', 'defined') | map(attribute='inventory_hostname') | list
         + ansible_play_hosts_all | map('extract', hostvars) | selectattr('rocinante_tls', 'defined')
           | selectattr('rocinante_tls', 'in', [false, 'false', 'False']) | map(attribute='inventory_hostname') | list }}

- name: Move the agents to TLS while plaintext still works
  ansible.builtin.import_playbook: agents.yml
  vars:
    agent_scope: >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='site_tls_only', default=false) is any else '!all' }}

- name: Disable plaintext once all nodes and agents use TLS
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Finish the migration to TLS
      ansible.builtin.include_role:
        name: configure
        tasks_from: tls_only
      when: site_tls_only

- name: Apply the backup schedule
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Enable or remove scheduled backups
      ansible.builtin.import_role:
        name: backup
        tasks_from: schedule

- name: Check the package of the hosts that run only agents
  hosts:
    - "{{ facts_hosts_pattern }}"
    - "!rocinante"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Compare the package with the installed version
      ansible.builtin.import_role:
        name: agent
        tasks_from: plan

- name: Select the agents whose settings this playbook applies
  hosts: "{{ facts_hosts_pattern }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Select the agents of the host
      ansible.builtin.include_role:
        name: agent
        tasks_from: select
      when: group_names | intersect(facts_agent_groups) | length > 0

- name: Configure the gateways
  ansible.builtin.import_playbook: gateways.yml
  vars:
    agent_group: "{{ 'agent_selected_gateways' if 'agent_selected_gateways' in groups else '!all' }}"

- name: Configure the directors
  ansible.builtin.import_playbook: directors.yml
  vars:
    agent_group: "{{ 'agent_selected_directors' if 'agent_selected_directors' in groups else '!all' }}"

- name: Configure the HAProxy agents
  ansible.builtin.import_playbook: load_balancers.yml
  vars:
    agent_group: "{{ 'agent_selected_load_balancers' if 'agent_selected_load_balancers' in groups else '!all' }}"

- name: Configure the rate limit agents
  ansible.builtin.import_playbook: rate_limits.yml
  vars:
    agent_group: "{{ 'agent_selected_rate_limits' if 'agent_selected_rate_limits' in groups else '!all' }}"

- name: Configure the affinity agents
  ansible.builtin.import_playbook: sticky_sessions.yml
  vars:
    agent_group: "{{ 'agent_selected_sticky_sessions' if 'agent_selected_sticky_sessions' in groups else '!all' }}"

- name: Update the agents
  ansible.builtin.import_playbook: agents.yml

- name: Configure Prometheus
  ansible.builtin.import_playbook: prometheus.yml
  vars:
    scrape_only_prefixed: true

- name: Verify the result
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Name the hosts that were left out
      ansible.builtin.import_role:
        name: facts
        tasks_from: left_out

    - name: Verify the access tokens
      ansible.builtin.import_role:
        name: configure
        tasks_from: verify_access
