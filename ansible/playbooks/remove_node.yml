---
# The host must still be in the inventory:  ansible-playbook playbooks/remove_node.yml -e membership_host=dc1d
# It may be unreachable. Remove it from the inventory afterwards.
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    checked_hosts: ["{{ facts_hosts_pattern }}", "!{{ membership_host | default('none', true) }}"]
    summary_next_step: "Remove {{ membership_host | default('') }} from the inventory, and run site.yml to update the other nodes."

- name: Run the preflight checks
  hosts: rocinante:!{{ membership_host | default('none', true) }}
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Verify that membership_host is in the inventory
      ansible.builtin.assert:
        that:
          - membership_host | default('', true) in groups['rocinante']
        fail_msg: "Specify the inventory host to remove: -e membership_host=HOST"
        quiet: true
      run_once: true

    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Remove the node from the cluster
      ansible.builtin.include_role:
        name: membership
        tasks_from: remove
      when: rocinante_datacenter == hostvars[membership_host].rocinante_datacenter

- name: Shut down the removed node
  hosts: "{{ membership_host | default('none', true) }}"
  become: true
  gather_facts: false
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts
      vars:
        # The host may be lost, and is no longer a member.
        facts_compare: false

    - name: Check whether the host is down
      ansible.builtin.import_role:
        name: facts
        tasks_from: probe
      vars:
        facts_probe_hosts: ["{{ inventory_hostname }}"]
        # A host that is only slow would keep its node running.
        facts_probe_timeout_s: "{{ ansible_timeout | default(60) }}"

    - name: Stop and disable the node
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: stopped
        enabled: false
      when: inventory_hostname not in facts_probe_known.facts_down

    - name: End the host's scheduled backups
      ansible.builtin.include_role:
        name: backup
        tasks_from: schedule
      vars:
        backup_schedule: ""
      when: inventory_hostname not in facts_probe_known.facts_down

- name: Update the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_removed_host: "{{ membership_host }}"
    agent_scope: "{{ '!' ~ membership_host if membership_host | default('') in hostvars['localhost'].facts_down | default([]) else '&all' }}"
    agent_update_token: false
