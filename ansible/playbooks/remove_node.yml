---
# The host is in the inventory still:  ansible-playbook playbooks/remove_node.yml -e membership_host=dc1d
# It may be lost (unreachable); take it out of the inventory afterwards.
- name: Refuse what is not well, before anything is touched
  hosts: rocinante:!{{ membership_host | default('none', true) }}
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Ask which host it is
      ansible.builtin.assert:
        that:
          - membership_host | default('', true) in groups['rocinante']
        fail_msg: "Say which host of the inventory is to be removed: -e membership_host=HOST"
        quiet: true
      run_once: true

    - name: Collect what is known of all nodes
      ansible.builtin.import_role:
        name: facts

    - name: Take it out of the cluster
      ansible.builtin.include_role:
        name: membership
        tasks_from: remove
      when: rocinante_datacenter == hostvars[membership_host].rocinante_datacenter

- name: Stop it for good
  hosts: "{{ membership_host | default('none', true) }}"
  become: true
  gather_facts: false
  ignore_unreachable: true
  tasks:
    - name: Collect what is known of all nodes
      ansible.builtin.import_role:
        name: facts
      vars:
        # The host may be lost, and is no longer a member.
        facts_compare: false

    - name: Stop the node, also after a boot
      ansible.builtin.systemd_service:
        name: "rocinante@{{ facts_node.name }}"
        state: stopped
        enabled: false
