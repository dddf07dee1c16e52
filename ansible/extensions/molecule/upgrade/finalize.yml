---
- name: Finalize the held upgrade
  hosts: localhost
  gather_facts: false
  vars:
    run_playbook: upgrade.yml
    run_options: ["--limit=!dc2"]
    run_play_vars: {rocinante_finalize_upgrade: true}
  tasks:
    - name: Verify that an inventory with the previous package causes no rollback
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_fails: true
        run_changes: false
        run_prints: ["To finalize the upgrade, set rocinante_package"]

    - name: Finalize without a restart
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb"}
        run_changes: true
        run_omits: [Stop the node]

- name: Verify that the hold has ended
  hosts: dc1
  gather_facts: false
  tasks:
    - name: Read the node's status
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/v1/status"
      register: finalize_status
      failed_when: finalize_status.json.upgrade_held
