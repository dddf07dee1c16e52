---
# The host must already be in the inventory:  ansible-playbook playbooks/add_node.yml -e membership_host=dc1d
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    summary_next_step: Run site.yml to update the other datacenters.

- name: Run the preflight checks
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Verify that membership_host is in the inventory
      ansible.builtin.assert:
        that:
          - membership_host | default('', true) in groups['rocinante']
        fail_msg: "Specify the inventory host to add: -e membership_host=HOST"
        quiet: true
      run_once: true

    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts
      vars:
        facts_all_hosts: true
        facts_joining: "{{ membership_host }}"

    - name: Verify that the play includes the new host and a member of its datacenter
      ansible.builtin.assert:
        that:
          - membership_host in ansible_play_hosts_all
          - add_node_members | intersect(ansible_play_hosts_all) | length > 0
        fail_msg: >-
          Nothing was done. The run needs {{ membership_host }} and a member of its rocinante_datacenter,
          {{ hostvars[membership_host].rocinante_datacenter }} (the inventory has {{ add_node_members | join(', ') or 'none' }}).
          Check that variable and --limit. A new datacenter is installed by site.yml
        quiet: true
      run_once: true
      vars:
        add_node_members: >-
          {{ facts_nodes | selectattr('datacenter', 'equalto', hostvars[membership_host].rocinante_datacenter)
             | map(attribute='host') | reject('equalto', membership_host) | list }}

    - name: Validate the configuration
      ansible.builtin.include_role:
        name: configure
        tasks_from: check

    - name: Run the preflight checks on the new host
      ansible.builtin.include_role:
        name: preflight
      when: inventory_hostname == membership_host

    - name: Verify that the cluster is healthy
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_except: ["{{ membership_host }}"]
      when: add_node_other

    - name: Select the host that runs cluster commands
      ansible.builtin.include_role:
        name: facts
        tasks_from: asker
      when: add_node_other
  vars:
    add_node_other: "{{ inventory_hostname != membership_host and rocinante_datacenter == hostvars[membership_host].rocinante_datacenter }}"

- name: Add the node
  hosts: "{{ membership_host | default('none', true) }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - install
    - role: membership

# A member may vote only once every voter lists it.
- name: Update the configuration of the other nodes
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: configure
      vars:
        configure_stage: true
  tasks:
    - name: Reload the list of nodes
      ansible.builtin.import_role:
        name: configure
        tasks_from: reload
      when: not ansible_check_mode and rocinante_datacenter == hostvars[membership_host].rocinante_datacenter

- name: Promote the node, and apply the backup schedule
  hosts: "{{ membership_host | default('none', true) }}"
  become: true
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Promote the node
      ansible.builtin.import_role:
        name: membership
        tasks_from: promote

    - name: Wait until the datacenter is healthy with the new node
      ansible.builtin.import_role:
        name: gate
      when: not ansible_check_mode

    - name: Validate the backup schedule settings
      ansible.builtin.import_role:
        name: backup
        tasks_from: check_schedule

    - name: Schedule backups on the new node
      ansible.builtin.import_role:
        name: backup
        tasks_from: schedule

- name: Update the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_update_token: false
