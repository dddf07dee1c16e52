---
- name: Upgrade a partitioned datacenter while both write flows
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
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
          - "{{ lab_report }}"
        chdir: "{{ lab_source }}"
      async: 1200
      poll: 0
      register: datacenters_writers
      changed_when: true

    - name: Wait until the writers run and both links are live
      ansible.builtin.wait_for:
        path: "{{ lab_directory }}/linked"
        timeout: 120

    - name: Partition the datacenters
      ansible.builtin.include_tasks: tasks/cut.yml
      vars: {datacenters_state: cut}

    - name: Upgrade dc2 from the previous release
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/two.yml
          - --limit=dc2
          - --extra-vars=rocinante_package={{ lab_packages }}/rocinante_now.deb
          - ../../../playbooks/upgrade.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Signal the end of the partition, which starts the writers' timer
      ansible.builtin.copy:
        content: ""
        dest: "{{ lab_directory }}/joined"
        mode: "0644"

    - name: Heal the partition
      ansible.builtin.include_tasks: tasks/cut.yml
      vars: {datacenters_state: joined}

    - name: Wait for the writers' report
      ansible.builtin.async_status:
        jid: "{{ datacenters_writers.ansible_job_id }}"
      register: datacenters_done
      until: datacenters_done.finished
      retries: 120
      delay: 2
      failed_when: false
