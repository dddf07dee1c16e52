---
- name: Add a node and remove another
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Verify that site.yml rejects a new host in a running cluster, even with --limit
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/four.yml, --extra-vars=@vars/all.yml, --limit=dc1d, ../../../site.yml]
        chdir: "{{ playbook_dir }}"
      register: members_refused
      changed_when: false
      failed_when: >-
        members_refused.rc == 0
        or 'add_node.yml -e membership_host=dc1d' not in (members_refused.stdout + members_refused.stderr) | split | join(' ')

    - name: Add the fourth node
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/four.yml
          - --extra-vars=@vars/all.yml
          - --extra-vars=membership_host=dc1d
          - ../../../playbooks/add_node.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Remove the first node, which is the leader
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/four.yml
          - --extra-vars=@vars/all.yml
          - --extra-vars=membership_host=dc1a
          - ../../../playbooks/remove_node.yml
        chdir: "{{ playbook_dir }}"
      register: members_first
      changed_when: true
      failed_when: members_first.rc != 0 or 'Transfer leadership to another node' not in members_first.stdout

- name: Verify that the removed node stays stopped
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Verify that its unit is inactive and disabled
      ansible.builtin.command:
        cmd: systemctl show --property=ActiveState,UnitFileState rocinante@dc1a # noqa: command-instead-of-module  (read-only)
      register: members_unit
      changed_when: false
      failed_when: members_unit.stdout_lines | sort != ['ActiveState=inactive', 'UnitFileState=disabled']

- name: Replace a lost host
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Power off the second host
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, "off", "{{ lab_name }}", dc1b]
        chdir: "{{ lab_source }}"
      changed_when: true

    - name: Remove the second node
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/moved.yml
          - --extra-vars=@vars/all.yml
          - --extra-vars={"membership_host":"dc1b","ansible_timeout":5}
          - ../../../playbooks/remove_node.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Add the first host again, which still has its old files and data
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/again.yml
          - --extra-vars=@vars/all.yml
          - --extra-vars=membership_host=dc1a
          - ../../../playbooks/add_node.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true
