---
- name: Deploy the previous release
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Deploy the node
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml

    - name: Deploy the agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: rate_limits.yml

- name: Upgrade, and enable TLS
  hosts: localhost
  gather_facts: false
  vars:
    run_play_vars: {rocinante_package: "{{ lab_packages }}/rocinante_now.deb"}
  tasks:
    - name: Upgrade the node and the agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_prints: [Restart or reload the outdated agents]

    - name: Enable TLS
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_tls: true}

    - name: Verify that a second run changes nothing
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_tls: true}
        run_changes: false
        run_prints: ["Set rocinante_secure: true"]
