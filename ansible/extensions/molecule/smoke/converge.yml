---
- name: Deploy an open cluster of the previous release, and upgrade it
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_tokens: [anonymous]}
  tasks:
    - name: Deploy the node
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_prints: [is open]

    - name: Deploy the agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rate_limits.yml

    - name: Upgrade the node and the agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_now.deb"}
        run_prints: [Restart or reload the outdated agents]

- name: Secure the cluster
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_package: "{{ lab_packages }}/rocinante_now.deb"}
  tasks:
    - name: Run one playbook
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rotate_secrets.yml

    - name: Verify that site.yml changes nothing
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_changes: false
        run_omits: [is open]
