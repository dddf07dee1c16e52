---
# Evacuates the gateways and directors of a host or datacenter, returns them, or does both as a drill:
#
#     ansible-playbook playbooks/failover.yml -e failover_action=evacuate -e failover_place=dc1
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    summary_groups: []

- name: Move the traffic
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  run_once: true
  vars:
    failover_node: "{{ ansible_play_hosts | reject('in', hostvars['localhost'].facts_down) | first | default(inventory_hostname) }}"
    failover_options:
      owner: "{{ failover_owner | default('') if failover_action != 'drill' else '' }}"
      reason: "{{ failover_reason | default('') if failover_action == 'evacuate' else '' }}"
  tasks:
    - name: Verify the variables
      ansible.builtin.assert:
        that:
          - failover_action | default('') in ['evacuate', 'return', 'drill']
          - failover_place | default('') | string | length > 0
        fail_msg: Set failover_action to evacuate, return or drill, and failover_place to a host or datacenter of `rocinante failover status`
        quiet: true

    - name: Find a node that responds
      ansible.builtin.import_role:
        name: facts
        tasks_from: probe
      vars:
        facts_probe_hosts: "{{ ansible_play_hosts }}"

    - name: Run the move, and wait for its result
      ansible.builtin.command:
        argv: >-
          {{ ['rocinante', 'failover', failover_action, failover_place | string, '--output=json']
             + failover_options.items() | selectattr(1) | map('join', '=') | map('regex_replace', '^', '--') | list
             + (['--force'] if failover_force | default(false) | bool else []) }}
        expand_argument_vars: false
      delegate_to: "{{ failover_node }}"
      register: failover_result
      changed_when: failover_result.rc == 0 and (failover_result.stdout | from_json).outcome != 'unchanged'
      failed_when: false

    - name: Verify that the move has succeeded
      ansible.builtin.fail:
        msg: "{{ failover_result.stderr or failover_result.msg }}"
      when: failover_result.rc != 0

    - name: Report the result
      ansible.builtin.debug:
        msg: "{{ (failover_result.stdout | from_json).message.splitlines() }}"
      when: not ansible_check_mode
