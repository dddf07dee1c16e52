---
- name: Add a node, and remove another one
  hosts: localhost
  gather_facts: false
  tasks:
    - name: A host that is new in a cluster that runs is refused, also alone
      ansible.builtin.command:
        argv: [ansible-playbook, --inventory=../inventory/four.yml, --extra-vars=@vars/all.yml, --limit=dc1d, ../../../site.yml]
        chdir: "{{ playbook_dir }}"
      register: members_refused
      changed_when: false
      failed_when: >-
        members_refused.rc == 0
        or 'add_node.yml -e membership_host=dc1d' not in (members_refused.stdout + members_refused.stderr) | split | join(' ')

    - name: Add the fourth
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/four.yml
          - --extra-vars=@vars/all.yml
          - --extra-vars=membership_host=dc1d
          - ../../../playbooks/add_node.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Remove the first, which leads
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
      failed_when: members_first.rc != 0 or 'Let another lead' not in members_first.stdout

- name: The one that left stays stopped
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Ask for its unit
      ansible.builtin.command:
        cmd: systemctl show --property=ActiveState,UnitFileState rocinante@dc1a # noqa: command-instead-of-module  (asks only)
      register: members_unit
      changed_when: false
      failed_when: members_unit.stdout_lines | sort != ['ActiveState=inactive', 'UnitFileState=disabled']

- name: Replace a host that is lost
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  tasks:
    - name: Lose the second's host
      ansible.builtin.command:
        argv: ["{{ lab_tool_python }}", -m, tests.e2e.hosts, "off", "{{ lab_name }}", dc1b]
        chdir: "{{ lab_source }}"
      changed_when: true

    - name: Remove the second
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/moved.yml
          - --extra-vars=@vars/all.yml
          - --extra-vars={"membership_host":"dc1b","ansible_timeout":5}
          - ../../../playbooks/remove_node.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Add the first in its place, with the files and the data of its earlier time
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/again.yml
          - --extra-vars=@vars/all.yml
          - --extra-vars=membership_host=dc1a
          - ../../../playbooks/add_node.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true
