---
- name: The second node's new package cannot start
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  vars:
    # For the playbook that is run: the second node that is rolled gets a package whose node cannot start.
    bad_node_package: !unsafe "{{ lab_packages }}/rocinante_{{ 'bad' if inventory_hostname[-1] == 'b' else 'next' }}.deb"
    bad_node_vars: '{"rocinante_package": {{ bad_node_package | to_json }}}'
  tasks:
    - name: Upgrade, and see it fail
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --limit=dc1
          - --extra-vars={{ bad_node_vars }}
          - ../../../playbooks/upgrade.yml
        chdir: "{{ playbook_dir }}"
      register: bad_node_roll
      changed_when: true
      failed_when: >-
        bad_node_roll.rc == 0
        or 'The nodes after it were not touched' not in (bad_node_roll.stdout + bad_node_roll.stderr) | split | join(' ')
        or 'dc1b went back to' not in (bad_node_roll.stdout + bad_node_roll.stderr) | split | join(' ')
        or 'dc1b is serving' not in (bad_node_roll.stdout + bad_node_roll.stderr) | split | join(' ')
