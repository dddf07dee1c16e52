---
# A majority of a datacenter's nodes is lost for good, with their disks; what is left must not serve, and does not. This makes a new cluster
# of it, on the hosts that are in the inventory now (lost machines replaced, or taken out). Explicit, since what only the lost nodes had is gone:
#   ansible-playbook playbooks/lost_majority.yml -e backup_confirm=dc1
- name: Ask, before anything is touched
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Ask for what must be said
      ansible.builtin.assert:
        that:
          - backup_confirm | default('', true) in groups['rocinante'] | map('extract', hostvars) | map(attribute='rocinante_datacenter')
        fail_msg: "Say which datacenter lost its majority for good: -e backup_confirm=DATACENTER"
        quiet: true

    - name: Leave the other datacenters alone
      ansible.builtin.group_by:
        key: "rocinante_restore_{{ rocinante_datacenter == backup_confirm }}"
      changed_when: false

- name: Make a new cluster of what is left
  hosts: rocinante_restore_True
  become: true
  gather_facts: false
  any_errors_fatal: true
  # No max_fail_percentage: it would end the play before the role's rescue starts the nodes again.
  tasks:
    - name: Collect what is known of all nodes
      ansible.builtin.import_role:
        name: facts

    - name: Refuse when a node of the datacenter is not in the play
      ansible.builtin.assert:
        that:
          - facts_peers | map(attribute='host') | difference(ansible_play_hosts_all) | length == 0
        fail_msg: All nodes of a datacenter are restored together; take a lost one out of the inventory first
        quiet: true

    - name: Choose the host that asks, before the replaced machines are like it
      ansible.builtin.import_role:
        name: facts
        tasks_from: asker

    - name: Check the free space
      ansible.builtin.import_role:
        name: backup
        tasks_from: check_space

    - name: Install what a replaced machine does not have
      ansible.builtin.import_role:
        name: install

    - name: Refuse while it serves
      ansible.builtin.command:
        argv: [rocinante, kv, get, rocinante-lost-majority, --timeout, "5", --cluster, "{{ facts_endpoints }}"]
      register: lost_majority_asked
      changed_when: false
      when: inventory_hostname == facts_asker
      # 3: nobody answers, or there is no majority. 0 and 1 are answers.
      failed_when: lost_majority_asked.rc != 3

    - name: Configure all nodes
      ansible.builtin.import_role:
        name: configure
      vars:
        configure_start: false

    - name: Save what is left
      ansible.builtin.import_role:
        name: backup
        tasks_from: salvage

    - name: Replace the state by it
      ansible.builtin.import_role:
        name: backup
        tasks_from: restore

    - name: Wait until the datacenter is well
      ansible.builtin.import_role:
        name: backup
        tasks_from: wait
