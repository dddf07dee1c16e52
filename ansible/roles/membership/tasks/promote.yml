---
- name: Promote the node
  when: not membership_is_voter
  block:
    - name: Promote the node to voter once it has caught up
      ansible.builtin.command:
        argv: [rocinante, members, promote, "{{ facts_node.name }}", --cluster, "{{ membership_cluster }}"]
      environment:
        ROCINANTE_ERROR_FORMAT: json
      register: membership_promoted
      changed_when: true
      # The response to an earlier attempt may have been lost.
      failed_when:
        - membership_promoted.rc != 0
        - "'ALREADY_VOTER' not in membership_promoted.stderr"
      until: membership_promoted is skipped or membership_promoted is not failed
      retries: 60
      delay: 2
      delegate_to: "{{ membership_delegate }}"
  rescue:
    - name: Report the state of the new node
      ansible.builtin.fail:
        msg: >-
          Adding {{ inventory_hostname }} failed in the task "{{ ansible_failed_task.name }}":
          {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('see above') | string | trim | regex_replace('[.]$', '') }}.
          {{ facts_node.name }} is a learner without a vote.
          Find the cause (journalctl -u rocinante@{{ facts_node.name }}). remove_node.yml undoes the addition; this finishes it:
          ansible-playbook playbooks/add_node.yml -e membership_host={{ inventory_hostname }}
