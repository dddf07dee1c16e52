---
# The first run makes all nodes and agents trust the next CA. The second, with -e configure_clients_know=true, removes the old one.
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
        facts_common: rocinante_tls_authority
        facts_playbook: playbooks/rotate_authority.yml

    - name: Verify that a majority serves
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_majority: true
        gate_allow_alarms: true
        gate_except: "{{ facts_absent }}"

    - name: Trust both CAs
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: authority_accept
      when: not configure_clients_know | default(false) | bool

# The first run may have been interrupted before it reached them.
- name: Make sure that the agents trust the next CA
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_scope: "{{ '&all' if configure_clients_know | default(false) | bool else '!all' }}"

- name: Switch to the next CA once all clients trust it
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Present certificates from the next CA
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: authority_present
      when: configure_clients_know | default(false) | bool

    - name: Record whether the node moves between the cluster secret and certificate files
      ansible.builtin.set_fact:
        rotate_needs_restart: "{{ hostvars['localhost'].configure_secrets.nodes[inventory_hostname].changes_certificate }}"
      when: configure_clients_know | default(false) | bool and not ansible_check_mode

- name: Restart the nodes that get their certificates in another way
  ansible.builtin.import_playbook: site.yml
  vars:
    site_scope: >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='rotate_needs_restart', default=false) is any else '!all' }}

- name: Finish the rotation
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Remove the old CA
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: authority_revoke
      when: configure_clients_know | default(false) | bool and not ansible_check_mode

    - name: Record the next step
      ansible.builtin.set_fact:
        facts_next_step: "{{ hostvars['localhost'].configure_secrets.next_step }}"

- name: Update the CA file of the agents
  ansible.builtin.import_playbook: update_agents.yml
