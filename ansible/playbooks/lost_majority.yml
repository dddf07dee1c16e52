---
# Recovers a datacenter that has permanently lost a majority of its nodes and their disks, and is therefore unavailable.
# Creates a new cluster from the surviving data on the hosts now in the inventory, so replace or remove the lost hosts
# first. Requires confirmation, because writes that only the lost nodes stored are lost:
#   ansible-playbook playbooks/lost_majority.yml -e backup_confirm=dc1
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml

- name: Verify the confirmation
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Verify the required variables
      ansible.builtin.assert:
        that:
          - backup_confirm | default('', true) in groups['rocinante'] | map('extract', hostvars) | map(attribute='rocinante_datacenter')
        fail_msg: "Specify the datacenter that permanently lost its majority: -e backup_confirm=DATACENTER"
        quiet: true

    - name: Select the hosts of the confirmed datacenter
      ansible.builtin.group_by:
        key: "rocinante_restore_{{ rocinante_datacenter == backup_confirm }}"
      changed_when: false

- name: Create a new cluster from the surviving data
  hosts: rocinante_restore_True
  become: true
  gather_facts: false
  any_errors_fatal: true
  # No max_fail_percentage: it would end the play before the role's rescue starts the nodes again.
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts
      vars:
        facts_writes_config: true

    - name: Verify that the play includes all nodes of the datacenter
      ansible.builtin.assert:
        that:
          - facts_peers | map(attribute='host') | difference(ansible_play_hosts_all) | length == 0
        fail_msg: All nodes of a datacenter must be restored together; remove lost hosts from the inventory first
        quiet: true

    - name: Select the host that runs cluster commands, before the replacement hosts are set up
      ansible.builtin.import_role:
        name: facts
        tasks_from: asker

    - name: Validate the backup schedule settings
      ansible.builtin.import_role:
        name: backup
        tasks_from: check_schedule

    - name: Check the free space
      ansible.builtin.import_role:
        name: backup
        tasks_from: check_space

    - name: Install the package on replacement hosts
      ansible.builtin.import_role:
        name: install

    - name: Verify that the datacenter is unavailable
      ansible.builtin.command:
        argv: "{{ facts_command + ['kv', 'get', 'rocinante-lost-majority', '--timeout=5', '--cluster', facts_endpoints] }}"
      register: lost_majority_probe
      changed_when: false
      when: inventory_hostname == facts_asker
      # Exit status 3 means no response or no quorum. 0 and 1 mean that the cluster responded.
      failed_when: lost_majority_probe.rc != 3

    - name: Configure all nodes
      ansible.builtin.import_role:
        name: configure
      vars:
        configure_start: false
        configure_step: recover

    - name: Record whether the recovery has added a CA
      ansible.builtin.set_fact:
        facts_next_step: "{{ facts_secrets.next_step }}"

    - name: Salvage the surviving data
      ansible.builtin.import_role:
        name: backup
        tasks_from: salvage

    - name: Restore the salvaged data
      ansible.builtin.import_role:
        name: backup
        tasks_from: restore

    - name: Wait until the datacenter is healthy
      ansible.builtin.import_role:
        name: backup
        tasks_from: wait

    - name: Apply the backup schedule, which replacement hosts lack
      ansible.builtin.import_role:
        name: backup
        tasks_from: schedule

- name: Exclude the agents of the other datacenters, which may be down
  hosts: "{{ facts_hosts_pattern }}"
  gather_facts: false
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Select the hosts of the confirmed datacenter
      ansible.builtin.group_by:
        key: "agent_restored_{{ rocinante_datacenter | default(backup_confirm) == backup_confirm }}"
      changed_when: false

- name: Update the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_scope: "&agent_restored_True"
