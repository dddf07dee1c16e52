---
- name: Deploy the previous release
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Extract its collection
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, previous-collection, "{{ lab_directory }}"]
        chdir: "{{ lab_source }}"
      changed_when: true

    - name: Deploy the nodes and the agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_collection: "{{ lab_directory }}/ansible"
        run_playbook: site.yml
