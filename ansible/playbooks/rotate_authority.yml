---
- name: Refuse what is not well, before the first node is touched
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Collect what is known of all nodes
      ansible.builtin.import_role:
        name: facts

    - name: Refuse to leave out nodes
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

    - name: Pass the gate
      ansible.builtin.import_role:
        name: gate

    - name: Queue the nodes
      ansible.builtin.import_role:
        name: roll
        tasks_from: order

    - name: See to the next authority, where you are
      ansible.builtin.include_role:
        name: configure
        tasks_from: next_authority
        apply:
          delegate_to: localhost
          become: false
          run_once: true

- name: Give each node a certificate of the next authority, once all clients know it
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_role: configure
        roll_tasks: certify
        roll_what: change of the authority
        roll_hand_over: false
      when: configure_clients_know | default(false) | bool

- name: Believe both authorities; once all clients know the next one, that one alone
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_role: configure
        roll_tasks: believe
        roll_what: change of the authority
        roll_hand_over: false

- name: Finish, or say what comes now
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Forget the authority that there was
      ansible.builtin.include_role:
        name: configure
        tasks_from: replace_authority
        apply:
          delegate_to: localhost
          become: false
          run_once: true
      when: configure_clients_know | default(false) | bool

    - name: Say what comes now
      ansible.builtin.debug:
        msg: >-
          Give all clients authority.crt of rocinante_tls_directory (by default .certificates next to the inventory), which
          has both authorities now. Then run this again with -e configure_clients_know=true
      run_once: true
      when: not configure_clients_know | default(false) | bool
