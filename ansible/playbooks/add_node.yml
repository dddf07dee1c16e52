---
# The host is in the inventory already:  ansible-playbook playbooks/add_node.yml -e membership_host=dc1d
- name: Refuse what is not well, before anything is touched
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Ask which host it is
      ansible.builtin.assert:
        that:
          - membership_host | default('', true) in groups['rocinante']
        fail_msg: "Say which host of the inventory is to be added: -e membership_host=HOST"
        quiet: true
      run_once: true

    - name: Collect what is known of all nodes
      ansible.builtin.import_role:
        name: facts
      vars:
        facts_all_hosts: true
        facts_joining: "{{ membership_host }}"

    - name: Refuse a run without the new host or without a member of its datacenter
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

    - name: Refuse a configuration that cannot work
      ansible.builtin.include_role:
        name: configure
        tasks_from: check

    - name: Look at the new host
      ansible.builtin.include_role:
        name: preflight
      when: inventory_hostname == membership_host

    - name: Pass the gate
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_except: ["{{ membership_host }}"]
      when: add_node_other

    - name: Choose the host that asks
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
  tasks:
    - name: Wait until its datacenter is well, with it
      ansible.builtin.import_role:
        name: gate
      when: not ansible_check_mode

- name: Tell the other nodes' files
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: configure
      vars:
        configure_stage: true
