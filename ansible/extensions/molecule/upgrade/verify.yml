---
- name: Verify the gateways
  hosts: dc1c
  become: true
  gather_facts: false
  tasks:
    - name: List the agents
      ansible.builtin.include_tasks: ../tasks/agents.yml
      vars:
        agents_count: 2

    - name: Verify that the download still makes progress
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            size=$(tail -n 1 /var/tmp/long)
            timeout 60 sh -c "while [ \$(tail -n 1 /var/tmp/long) = $size ]; do sleep 0.2; done"
            systemctl is-active download
            systemctl stop download
      changed_when: true

    - name: Read the start times of the agents # noqa: command-instead-of-module  (read-only)
      ansible.builtin.command:
        cmd: systemctl show --property=ExecMainStartTimestampMonotonic --value rocinante-conntrack
      register: upgrade_started
      changed_when: false
      delegate_to: "{{ item }}"
      loop: [dc1d, dc1a]

    - name: Verify that the standby was restarted first # the hosts share the monotonic clock
      ansible.builtin.assert:
        that: upgrade_started.results[0].stdout | int < upgrade_started.results[1].stdout | int

- name: Verify the package cache
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Verify that two packages are kept
      ansible.builtin.find:
        paths: /var/cache/rocinante
        patterns: "*.deb"
      register: verify_packages
      failed_when: verify_packages.matched != 2  # the current and the previous one

- name: Verify that a downgrade is rejected once the data has the new format
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Verify that the previous release is rejected before any node stops
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_options: [--limit=dc1a]
        run_fails: true
        run_prints: [cannot read the data]
        run_omits: [Queue the nodes]

- name: Verify the versions and the links
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Verify that only the upgraded datacenter runs the current package
      ansible.builtin.import_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: "{{ 'raised' if rocinante_datacenter == 'dc1' else 'previous' }}"

    - name: Verify that the node has the flows of the other datacenter
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/readyz?links"
