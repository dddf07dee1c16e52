---
- name: Ask who is a member
  ansible.builtin.command:
    argv: [rocinante, members, list, --output, json, --cluster, "{{ membership_cluster }}"]
  register: membership_found
  changed_when: false
  check_mode: false
  delegate_to: "{{ membership_asker }}"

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

- name: Make it a voter when it has caught up
  ansible.builtin.command:
    argv: [rocinante, members, promote, "{{ facts_node.name }}", --cluster, "{{ membership_cluster }}"]
  register: membership_promoted
  changed_when: true
  until: membership_promoted is skipped or membership_promoted.rc == 0
  retries: 60
  delay: 2
  delegate_to: "{{ membership_asker }}"
  when: not membership_votes
