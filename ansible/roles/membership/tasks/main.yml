---
- name: Ask who is a member
  ansible.builtin.command:
    argv: [rocinante, members, list, --output, json, --cluster, "{{ membership_cluster }}"]
  register: membership_found
  changed_when: false
  check_mode: false
  delegate_to: "{{ membership_asker }}"

- name: Refuse a name that another member has
  ansible.builtin.assert:
    that:
      - membership_namesakes | length == 0
    fail_msg: >-
      The cluster was not changed. Its member {{ facts_node.name }} is at {{ membership_namesakes | join(', ') }}, but rocinante_address and
      rocinante_port give {{ facts_node.endpoint }}. Correct them, or remove that member first: ansible-playbook
      playbooks/remove_node.yml -e membership_host={{ inventory_hostname }}
    quiet: true
  vars:
    membership_namesakes: >-
      {{ (membership_found.stdout | from_json).members | selectattr('name', 'equalto', facts_node.name)
         | map(attribute='endpoint') | reject('equalto', facts_node.endpoint) | list }}

# A learner does not count toward the quorum, so the other members serve whatever fails here.
- name: Join the cluster
  block:
    # A node that ran here before takes part only with another process, and once it was removed also with new data.
    - name: Let it begin anew
      ansible.builtin.include_tasks: anew.yml
      when: not membership_votes

    - name: Add it as a learner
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
      delegate_to: "{{ membership_asker }}"
      when: membership_known | length == 0

    - name: Start it
      ansible.builtin.include_role:
        name: configure
      vars:
        configure_join: "{{ not membership_votes }}"
        configure_stage: true

    - name: Make it a voter when it has caught up
      ansible.builtin.command:
        argv: [rocinante, members, promote, "{{ facts_node.name }}", --cluster, "{{ membership_cluster }}"]
      register: membership_promoted
      changed_when: true
      # The response to an earlier attempt may have been lost.
      failed_when: membership_promoted.rc != 0 and 'is a voter already' not in membership_promoted.stderr
      until: membership_promoted is skipped or membership_promoted is not failed
      retries: 60
      delay: 2
      delegate_to: "{{ membership_asker }}"
      when: not membership_votes
  rescue:
    - name: Report the state of the new node
      ansible.builtin.fail:
        msg: >-
          Adding {{ inventory_hostname }} failed in the task "{{ ansible_failed_task.name }}":
          {{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | default('see above') | string | trim | regex_replace('[.]$', '') }}.
          The other members were not touched.
          {{ '' if membership_votes else facts_node.name ~ ' is down, or is a learner without a vote.' }}
          Find the cause (journalctl -u rocinante@{{ facts_node.name }}). remove_node.yml undoes the addition; this finishes it:
          ansible-playbook playbooks/add_node.yml -e membership_host={{ inventory_hostname }}
