---
- name: Fix the rolling order
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Transfer leadership to dc1c
      ansible.builtin.command:
        argv: [rocinante, leader, transfer, dc1c]
      register: lab_transfer
      changed_when: true
      failed_when: lab_transfer.rc != 0 and 'lead' not in lab_transfer.stderr

- name: Attempt upgrades that must fail
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Verify that an open cluster is rejected before any change, unless the inventory allows it
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_now.deb", rocinante_tokens: []}
        run_fails: true
        run_changes: false
        run_prints: [The cluster is open, rotate_secrets.yml, "rocinante_tokens: [anonymous]"]

    - name: Verify that a small datacenter is rejected before any change
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_now.deb"}
        run_fails: true
        run_changes: false
        run_prints: [dc2 has fewer than three nodes, rocinante_allow_downtime]

    - name: Verify that a broken package is rolled back
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_options: [--limit=dc1, --extra-vars=@extensions/molecule/upgrade/vars/bad.yml]
        run_fails: true
        run_prints: [The remaining nodes were not changed, dc1b was rolled back to, dc1b is serving]

- name: Verify that the upgrade stopped at the second node, which serves with its previous package
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Verify that only the first node runs the new package
      ansible.builtin.include_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: "{{ 'now' if inventory_hostname == 'dc1a' else 'previous' }}"

    - name: Verify that the package is fully installed
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            dpkg --status rocinante | grep -x 'Status: install ok installed'
      changed_when: false

    - name: Verify that every node is ready
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/readyz"

    - name: Verify that writes succeed
      ansible.builtin.command:
        argv: [rocinante, kv, put, after, the bad node, --cluster, "{{ ansible_host }}:7400"]
      changed_when: true

- name: Verify that a downgrade works while some nodes run the previous release
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Downgrade the first node
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_options: [--limit=dc1a]
        run_prints: [will be replaced with]

- name: Verify that all nodes run the previous release again
  hosts: dc1
  gather_facts: false
  tasks:
    - name: Compare the node's version with the package's
      ansible.builtin.import_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: previous
