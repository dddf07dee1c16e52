---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    summary_catch_up: They keep their version. When they are back, run upgrade.yml with the same package, and then site.yml.
    summary_next_step: Set rocinante_package in the inventory to this package, and run site.yml, which updates the generated files.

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

    - name: Verify that the cluster is healthy
      ansible.builtin.import_role:
        name: gate

    - name: Determine which nodes to upgrade, and verify compatibility
      ansible.builtin.import_role:
        name: install
        tasks_from: plan

    - name: Verify that the cluster is not open by accident
      ansible.builtin.include_role:
        name: configure
        tasks_from: secrets
      vars:
        configure_step: upgrade
      when: not install_is_older
      run_once: true

    - name: Queue the nodes for the rolling update
      ansible.builtin.import_role:
        name: roll
        tasks_from: order
      vars:
        roll_wanted: "{{ install_due }}"

    # On all hosts before any node stops, so that an unreachable host or a full disk aborts the upgrade here.
    - name: Copy the package to the host
      ansible.builtin.import_role:
        name: install
        tasks_from: stage
      when: install_due

- name: Copy the package to the hosts that run only agents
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
      vars:
        agent_upgrade: true

- name: Upgrade the nodes one at a time
  hosts: "{{ 'rocinante_roll' if 'rocinante_roll' in groups else '!all' }}"
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_role: install
        roll_tasks: upgrade
        roll_revert: revert
        roll_what: upgrade
        roll_note: "{{ install_revert_note | default('') }}"

# After the nodes, because the agents have their own order, and a node's package may still be rolled back until here.
- name: Upgrade the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_update_token: false

# After the agents, so that a rollback is still possible if one of them fails.
- name: Finalize or report a held upgrade
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Finalize the upgrade if requested
      ansible.builtin.include_role:
        name: install
        tasks_from: finalize
      when: rocinante_finalize_upgrade | default(false) | bool

    - name: Report the hold
      ansible.builtin.set_fact:
        facts_next_step: >-
          The upgrade of {{ rocinante_datacenter }} is held at cluster version {{ gate_rules }}. Run upgrade.yml with the previous package to
          roll back, or with -e rocinante_finalize_upgrade=true to finalize it.
      when: gate_held and install_compared.rc | default(1) != 0 and not rocinante_finalize_upgrade | default(false) | bool
