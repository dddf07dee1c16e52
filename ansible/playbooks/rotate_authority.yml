---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    summary_next_step: "{{ '' if configure_clients_know | default(false) | bool else rotate_second_step }}"
    rotate_second_step: >-
      Distribute authority.crt from rocinante_tls_directory (by default .certificates next to the inventory) to all
      clients other than the agents of the inventory. It now contains both CAs.
      Then run rotate_authority.yml again with -e configure_clients_know=true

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
        facts_common: rocinante_tls_directory
        facts_playbook: playbooks/rotate_authority.yml

    - name: Validate the CAs and the certificates
      ansible.builtin.include_role:
        name: configure
        tasks_from: next_known

    - name: Verify that a majority serves
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_majority: true
        gate_allow_alarms: true
        gate_except: "{{ facts_absent }}"

    - name: Queue the nodes for the rolling update
      ansible.builtin.import_role:
        name: roll
        tasks_from: order
      vars:
        roll_hand_over: false

    - name: Prepare the next CA on the control machine
      ansible.builtin.include_role:
        name: configure
        tasks_from: next_authority
        apply:
          delegate_to: localhost
          become: false
          run_once: true

# The first step may have been interrupted before it reached them.
- name: Make sure that the agents trust the next CA
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_scope: "{{ '&all' if configure_clients_know | default(false) | bool else '!all' }}"
    agent_update_token: "{{ facts_caller is defined }}"

- name: Install certificates from the next CA once all clients trust it
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_degraded: true
        roll_role: configure
        roll_tasks: certify
        roll_what: CA rotation
        roll_hand_over: false
      when: configure_clients_know | default(false) | bool

- name: Trust both CAs, or only the next CA once all clients trust it
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_degraded: true
        roll_role: configure
        roll_tasks: believe
        roll_what: CA rotation
        roll_hand_over: false

- name: Finish the rotation step
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Retire the old CA
      ansible.builtin.include_role:
        name: configure
        tasks_from: replace_authority
        apply:
          delegate_to: localhost
          become: false
          run_once: true
      when: configure_clients_know | default(false) | bool

# Without the old CA's key, site.yml cannot run, so a host that has missed a rotation gets its generated token here.
- name: Update the CA file of the agents
  ansible.builtin.import_playbook: update_agents.yml
  vars:
    agent_update_token: "{{ facts_caller is defined }}"
