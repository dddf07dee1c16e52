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

- name: Switch to the next CA
  ansible.builtin.import_playbook: switch_authority.yml
  vars:
    authority_scope: "{{ '&all' if configure_clients_know | default(false) | bool else '!all' }}"

- name: Report the next step
  hosts: rocinante
  gather_facts: false
  tasks:
    - name: Record the next step
      ansible.builtin.set_fact:
        facts_next_step: "{{ hostvars['localhost'].configure_secrets.next_step }}"

- name: Update the CA file of Prometheus
  ansible.builtin.import_playbook: update_prometheus.yml

- name: Update the CA file of the agents
  ansible.builtin.import_playbook: update_agents.yml
