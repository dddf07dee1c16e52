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

    - name: Pass the gate
      ansible.builtin.import_role:
        name: gate

    - name: Decide which nodes are upgraded, and whether they can be
      ansible.builtin.import_role:
        name: install
        tasks_from: plan

    # To all at once, and before any of them stops: a host that it does not reach or that has no room ends the roll here.
    - name: Bring the package
      ansible.builtin.import_role:
        name: install
        tasks_from: stage
      when: install_due

    - name: Queue the nodes
      ansible.builtin.import_role:
        name: roll
        tasks_from: order
      vars:
        roll_wanted: "{{ install_due }}"

- name: Upgrade one node after the other
  hosts: rocinante_roll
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
