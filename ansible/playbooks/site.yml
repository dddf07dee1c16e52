---
# The rotations import this playbook with site_scope, a pattern that selects all hosts or none.
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    facts_agent_roles: [affinity, balancer, director, gateway, ratelimit]

# A role's arguments are validated once, at its first entry point that has them.
- name: Run the preflight checks on all hosts
  hosts: [rocinante, "{{ site_scope | default('&all') }}"]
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
        rolespec_validate: false
  roles:
    - role: facts
      vars:
        facts_all_hosts: true
        facts_may_start_over: true
    - preflight
  tasks:
    - name: Verify that no new host joins a running cluster
      ansible.builtin.import_role:
        name: membership
        tasks_from: check
        rolespec_validate: false

    - name: Verify that the configuration does not partition the cluster
      ansible.builtin.import_role:
        name: configure
        tasks_from: check

    - name: Verify that a small datacenter needs no restart, or accepts the downtime
      ansible.builtin.include_role:
        name: configure
        tasks_from: check_restart
      when: facts_peers | length < 3 and not facts_identity.leftovers

    - name: Validate the backup schedule settings
      ansible.builtin.include_role:
        name: backup
        tasks_from: check_schedule

- name: Install and configure
  hosts: [rocinante, "{{ site_scope | default('&all') }}"]
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Remove a failed first deployment
      ansible.builtin.include_role:
        name: membership
        tasks_from: start_over
      when: facts_identity.leftovers | length > 0

    - name: Install the package
      ansible.builtin.import_role:
        name: install

    - name: Take the secrets from a backup, if no node has any
      ansible.builtin.include_role:
        name: backup
        tasks_from: secrets
      when: backup_file | default('', true) | length > 0 and facts_secrets.is_new and not ansible_check_mode

    - name: Configure and start the node
      ansible.builtin.import_role:
        name: configure
        rolespec_validate: false
      vars:
        configure_stage: true
        configure_is_checked: true

    - name: Check the health and determine the restart order
      when: not ansible_check_mode
      block:
        # Before the health check, so that no fault of the cluster delays a revocation.
        - name: Reload tokens, permissions, datacenters and links
          ansible.builtin.import_role:
            name: configure
            tasks_from: reload
            rolespec_validate: false
          when: not configure_is_current and configure_unit_state == 'active' and (configure_staged or not configure_restart_needed)

        - name: Apply the settings of a node that has never joined
          ansible.builtin.include_role:
            name: configure
            tasks_from: unjoined
          when: configure_restart_needed and facts_identity.is_new

        # The check covers all nodes of the datacenter, so an unchanged host need not repeat it.
        - name: Wait until the cluster is healthy
          ansible.builtin.include_role:
            name: gate
          vars:
            gate_except: "{{ facts_unreachable }}"
          when: not configure_is_current or inventory_hostname == facts_asker

        - name: Reload a node that was still starting
          ansible.builtin.include_role:
            name: configure
            tasks_from: reload
          when: configure_unit_state in ['activating', 'reloading'] and not configure_restart_needed

        - name: Remove configuration files left by a failed run
          ansible.builtin.include_role:
            name: configure
            tasks_from: clean
          when: not configure_restart_needed and (configure_staged or configure_has_leftovers)

        - name: Queue the nodes that run with outdated settings
          ansible.builtin.include_role:
            name: roll
            tasks_from: order
          when: configure_restart_needed

- name: Restart the nodes with outdated settings, one at a time
  hosts: "{{ 'rocinante_roll' if 'rocinante_roll' in groups else '!all' }}"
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
  hosts: [rocinante, "{{ site_scope | default('&all') }}"]
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Decide whether to finish the migration to TLS
      ansible.builtin.set_fact:
        site_tls_only: "{{ site_is_migrating and site_without_tls | length == 0 and not ansible_check_mode }}"
        facts_next_step: "{{ site_tls_advice if site_is_migrating and site_without_tls | length > 0 else '' }}"

    - name: Install or remove the clients' CA file
      ansible.builtin.include_role:
        name: configure
        tasks_from: "{{ 'tls_clients' if site_tls_only else 'plaintext_clients' }}"
      when: site_tls_only or site_tls_mode == 'both' and site_outside | length == 0
  vars:
    site_is_migrating: "{{ site_tls_mode == 'true' and configure_tls_plain }}"
    site_tls_advice: >-
      Nodes that accepted plaintext still accept it, because {{ site_without_tls | join(', ') }} may not use TLS
      yet. To finish the migration to TLS, run site.yml without --limit and with rocinante_tls set for all nodes.
    site_tls_mode: "{{ site_security[inventory_hostname].tls | lower }}"
    site_security: "{{ hostvars['localhost'].configure_secrets.nodes }}"
    site_outside: "{{ facts_peers | map(attribute='host') | difference(ansible_play_hosts_all) }}"
    # Nodes and agents outside this run, and nodes for which TLS is disabled.
    site_without_tls: >-
      {{ groups['rocinante'] | difference(ansible_play_hosts_all) | sort + facts_agents_left_out
         + site_security | dict2items | selectattr('value.tls', 'equalto', 'false') | map(attribute='key') | list }}

- name: Move the agents to TLS while plaintext still works
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_scope: >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='site_tls_only', default=false) is any else '!all' }}

- name: Disable plaintext once all nodes and agents use TLS
  hosts: >-
    {{ 'rocinante' if hostvars is defined and hostvars.values() | map(attribute='site_tls_only', default=false) is any else '!all' }}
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
  hosts: [rocinante, "{{ site_scope | default('&all') }}"]
  become: true
  gather_facts: false
  tasks:
    - name: Enable or remove scheduled backups
      ansible.builtin.include_role:
        name: backup
        tasks_from: schedule
        rolespec_validate: false

- name: Prepare the hosts of the agents
  hosts: ["{{ facts_hosts_pattern }}", "{{ site_scope | default('&all') }}"]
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

    - name: Get the generated tokens
      ansible.builtin.import_role:
        name: agent
        tasks_from: secrets

    - name: Install the package and the files that the agents share
      ansible.builtin.include_role:
        name: agent
        tasks_from: select
      when: agent_state.units | length > 0 or group_names | intersect(facts_agent_groups) | length > 0

    - name: Queue the hosts
      ansible.builtin.import_role:
        name: agent
        tasks_from: order
      vars:
        agent_order_filter: agent_due

- name: Configure and verify the agents, one host at a time
  hosts: "{{ hostvars['localhost'].agent_queue | default(['!all'], true) }}"
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  vars:
    agent_prepared: true
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    # Each role updates and verifies all agents of its host.
    - name: Run the role of each agent, or update agents that no role configures
      ansible.builtin.include_role:
        name: "{{ site_role }}"
        tasks_from: "{{ 'main' if agent_roles else 'update' }}"
      loop: "{{ agent_roles or ['agent'] }}"
      loop_control:
        loop_var: site_role

# A group without the prefix is left alone.
- name: Write the scrape configuration
  hosts: ["{{ 'rocinante_prometheus' if 'rocinante_prometheus' in groups else '!all' }}", "{{ site_scope | default('&all') }}"]
  become: true
  gather_facts: false
  roles:
    - scrape

# Without any_errors_fatal, so that the run reports the problems of all hosts.
- name: Verify the result
  hosts: ["{{ facts_hosts_pattern }}", "{{ site_scope | default('&all') }}"]
  become: true
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Verify the agents that were not updated
      ansible.builtin.include_role:
        name: agent
        tasks_from: "{{ 'check_version' if install_mismatch | default('') else 'verify' }}"
      when: not agent_due and (agent_state.units | length > 0 or install_mismatch | default('') | length > 0)

    - name: Verify the access tokens
      ansible.builtin.include_role:
        name: configure
        tasks_from: verify_access
        rolespec_validate: false
      when: "'rocinante' in group_names and site_scope is undefined"

    - name: Remove the generated callers and permissions that no agent needs any more
      ansible.builtin.include_role:
        name: configure
        tasks_from: secrets
      vars:
        configure_step: narrow
      when:
        - facts_secrets.has_surplus | default(false) and not facts_summary.left_out and not ansible_check_mode
        - ansible_play_hosts | length == ansible_play_hosts_all | length
      run_once: true

    - name: Name the agents that are not in the inventory
      ansible.builtin.include_role:
        name: agent
        tasks_from: unlisted
      when: inventory_hostname == facts_asker | default('')

    - name: Verify that the gateways and directors get the traffic
      ansible.builtin.include_role:
        name: agent
        tasks_from: traffic
      when: agent_roles | intersect(['gateway', 'director']) | length > 0 and not ansible_check_mode
