---
- name: Simulate a package from an earlier upgrade
  hosts: dc1
  become: true
  gather_facts: false
  tasks:
    - name: Create an old package file
      ansible.builtin.file:
        path: /var/cache/rocinante/rocinante_0.0.1.deb
        state: touch
        owner: root
        group: root
        mode: "0644"
        modification_time: "200101010000.00"

- name: Open a connection through the gateways
  hosts: dc1c
  become: true
  gather_facts: false
  tasks:
    - name: Start a download that outlasts the upgrade
      ansible.builtin.command:
        argv:
          - sh
          - -exc
          - |
            systemd-run --unit=download --property=StandardOutput=file:/var/tmp/long \
                python3 /var/tmp/transfer.py load 10.81.0.3 8080 4000000000 20
      changed_when: true

- name: Upgrade a partitioned datacenter while clients write keys and flows
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Start writers for both datacenters in the operator's network
      ansible.builtin.command:
        argv:
          - nsenter
          - --net=/run/netns/rocl-{{ lab_name }}-operator
          - "{{ lab_tool_python }}"
          - -m
          - tests.e2e.hosts.flow_load
          - dc1={{ groups['dc1'] | map('extract', hostvars, 'ansible_host') | map('regex_replace', '$', ':7400') | join(',') }}
          - dc2={{ groups['dc2'] | map('extract', hostvars, 'ansible_host') | map('regex_replace', '$', ':7400') | join(',') }}
          - --directory
          - "{{ lab_directory }}"
          - --report
          - "{{ lab_directory }}/flows.json"
        chdir: "{{ lab_source }}"
      async: "{{ lab_load_s }}"
      poll: 0
      register: datacenters_writers
      changed_when: true

    - name: Wait until the writers run and both links are live
      ansible.builtin.wait_for:
        path: "{{ lab_directory }}/linked"
        timeout: 120

    - name: Partition the datacenters
      ansible.builtin.include_tasks: ../tasks/cut.yml
      vars: {datacenters_state: cut}

    - name: Start the key writers
      ansible.builtin.include_tasks: ../tasks/start_writers.yml

    - name: Upgrade dc1 and its gateways
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: upgrade.yml
        run_options: ["--limit=!dc2"]
        run_vars: {rocinante_package: "{{ lab_packages }}/rocinante_raised.deb"}

    - name: Check the key writers
      ansible.builtin.include_tasks: ../tasks/stop_writers.yml
      vars:
        writers_restarts: 3

    - name: Signal the end of the partition, which starts the writers' timer
      ansible.builtin.copy:
        content: ""
        dest: "{{ lab_directory }}/joined"
        mode: "0644"

    - name: Heal the partition
      ansible.builtin.include_tasks: ../tasks/cut.yml
      vars: {datacenters_state: joined}

    - name: Wait for the writers' report
      ansible.builtin.async_status:
        jid: "{{ datacenters_writers.ansible_job_id }}"
      register: datacenters_done
      until: datacenters_done.finished
      retries: 120
      delay: 2
      failed_when: false

    - name: Verify that no write failed and that both datacenters have all acknowledged writes
      ansible.builtin.assert:
        that:
          - verify_report.acknowledged > 0
          - verify_report.errors == 0
          - verify_report.lost == 0
          - verify_report.twice == 0
          - verify_report.cut_s > 10
          - verify_report.joined_s < 30
        fail_msg: "{{ verify_report | to_json }}"
      vars:
        verify_report: "{{ lookup('ansible.builtin.file', lab_directory ~ '/flows.json') | from_json }}"

    - name: Verify that no stall was too long, and that the leader was last
      ansible.builtin.assert:
        that:
          - writers_report.nodes | map(attribute='led') | list == [false, false, true]
          - writers_report.too_late | length == 0
        fail_msg: "{{ writers_report | to_json }}"
