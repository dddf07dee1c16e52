---
- name: Verify the load generator's results
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Read the report
      ansible.builtin.slurp:
        src: "{{ lab_report }}"
      register: verify_file

    - name: Print the report
      ansible.builtin.debug:
        var: verify_report
      vars:
        verify_report: "{{ verify_file.content | b64decode | from_json }}"

    - name: Verify that no write failed and that both datacenters have all acknowledged writes
      ansible.builtin.assert:
        that:
          - verify_report.acknowledged > 0
          - verify_report.errors == 0
          - verify_report.lost == 0
          - verify_report.twice == 0
          - verify_report.cut_s > 10
          - verify_report.joined_s < 30
      vars:
        verify_report: "{{ verify_file.content | b64decode | from_json }}"

- name: Verify the versions and the links
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Verify that only the upgraded datacenter runs the current package
      ansible.builtin.import_tasks: ../tasks/runs_package.yml
      vars:
        runs_package: "{{ 'now' if rocinante_datacenter == 'dc2' else 'previous' }}"

    - name: Verify that the node has the flows of the other datacenter
      ansible.builtin.uri:
        url: "http://{{ ansible_host }}:7401/readyz?links"
