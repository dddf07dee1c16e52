---
- name: List the members
  ansible.builtin.command:
    argv: [rocinante, members, list, --output, json, --cluster, "{{ membership_cluster }}"]
  register: membership_found
  changed_when: false
  check_mode: false
  delegate_to: "{{ membership_delegate }}"

- name: Verify that no other member has this name
  ansible.builtin.assert:
    that:
      - membership_conflicts | length == 0
    fail_msg: >-
      The cluster was not changed. Its member {{ facts_node.name }} is at {{ membership_conflicts | join(', ') }}, but rocinante_address and
      rocinante_port give {{ facts_node.endpoint }}. Correct them, or remove that member first: ansible-playbook
      playbooks/remove_node.yml -e membership_host={{ inventory_hostname }}
    quiet: true
  vars:
    membership_conflicts: >-
      {{ (membership_found.stdout | from_json).members | selectattr('name', 'equalto', facts_node.name)
         | map(attribute='endpoint') | reject('equalto', facts_node.endpoint) | list }}

# A learner does not count toward the quorum, so the other members keep serving if anything fails here.
- name: Join the cluster
  block:
    # A node that ran here before must be restarted to join. Its old data may belong to another cluster.
    - name: Reset the node
      ansible.builtin.include_tasks: reset.yml
      when: not membership_is_voter

    - name: Add the node as a learner
      ansible.builtin.command:
        argv:
          - rocinante
          - members
          - add
          - "{{ facts_node.endpoint }}"
          - --name
          - "{{ facts_node.name }}"
          - --rest
          - "{{ facts_node.rest }}"
          - --cluster
          - "{{ membership_cluster }}"
      changed_when: true
      delegate_to: "{{ membership_delegate }}"
      when: membership_known | length == 0

    - name: Configure and start the node
      ansible.builtin.include_role:
        name: configure
      vars:
        configure_join: "{{ not membership_is_voter }}"
        configure_stage: true
  rescue:
    - name: Report the state of the new node
      ansible.builtin.fail:
        msg: >-
          Adding {{ inventory_hostname }} failed in the task "{{ ansible_failed_task.name }}":
          {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('see above') | string | trim | regex_replace('[.]$', '') }}.
          The other members were not changed.
          {{ '' if membership_is_voter else facts_node.name ~ ' is down, or is a learner without a vote.' }}
          Find the cause (journalctl -u rocinante@{{ facts_node.name }}). remove_node.yml undoes the addition; this finishes it:
          ansible-playbook playbooks/add_node.yml -e membership_host={{ inventory_hostname }}
