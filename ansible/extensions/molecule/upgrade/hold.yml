---
- name: Upgrade with a hold while clients write
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Start the key writers
      ansible.builtin.include_tasks: ../tasks/start_writers.yml

    - name: Upgrade one node
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_options: [--limit=dc1b]
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb"}

    - name: Upgrade the other nodes, and verify that the upgrade is held
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_options: ["--limit=!dc2"]
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb"}
        run_prints: [The upgrade of dc1 is held]

    - name: Check the key writers
      ansible.builtin.include_tasks: ../tasks/stop_writers.yml
      vars:
        writers_restarts: 3

- name: Verify that all nodes and agents run the new release
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Compare the node's version with the package's
      ansible.builtin.import_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: raised

    - name: List the agents
      ansible.builtin.import_tasks: ../tasks/agents.yml
      vars:
        agents_count: 2

- name: Roll back while clients write
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Start the key writers
      ansible.builtin.include_tasks: ../tasks/start_writers.yml

    - name: Roll back dc1 and its gateways
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_options: ["--limit=!dc2"]
        run_omits: [The upgrade of dc1 is held]

    - name: Check the key writers
      ansible.builtin.include_tasks: ../tasks/stop_writers.yml
      vars:
        writers_restarts: 3

- name: Verify that all nodes and agents run the previous release again
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Compare the node's version with the package's
      ansible.builtin.import_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: previous

    - name: List the agents
      ansible.builtin.import_tasks: ../tasks/agents.yml
      vars:
        agents_count: 2
        agents_package: previous
