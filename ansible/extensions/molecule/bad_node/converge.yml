---
- name: Upgrade with a broken package on the second node
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  vars:
    # Evaluated by the nested playbook: the second node in the rolling upgrade gets a package that cannot start.
    bad_node_package: !unsafe "{{ lab_packages }}/rocinante_{{ 'bad' if inventory_hostname[-1] == 'b' else 'next' }}.deb"
    bad_node_vars: '{"rocinante_package": {{ bad_node_package | to_json }}}'
  tasks:
    - name: Verify that the upgrade fails and rolls back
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
        or 'The remaining nodes were not changed' not in (bad_node_roll.stdout + bad_node_roll.stderr) | split | join(' ')
        or 'dc1b was rolled back to' not in (bad_node_roll.stdout + bad_node_roll.stderr) | split | join(' ')
        or 'dc1b is serving' not in (bad_node_roll.stdout + bad_node_roll.stderr) | split | join(' ')
