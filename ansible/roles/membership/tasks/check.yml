---
- name: Select the host that runs cluster commands
  ansible.builtin.import_role:
    name: facts
    tasks_from: asker
    rolespec_validate: false

- name: List the members if the cluster is running
  ansible.builtin.command:
    argv: "{{ facts_command + ['members', 'list', '--timeout=5', '--output=json', '--cluster', facts_endpoints] }}"
  register: membership_responses
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  # Otherwise any_errors_fatal and run_once still abort the play on an unreachable host.
  ignore_errors: true
  check_mode: false
  delegate_to: "{{ item }}"
  loop: "{{ [facts_asker] + ([] if facts_enabled.rc | default(0) == 0 else membership_absent) }}"
  when: inventory_hostname == facts_asker
  vars:
    membership_absent: "{{ facts_peers | map(attribute='host') | difference(ansible_play_hosts_all + facts_unreachable) }}"

# No response does not mean that there is no cluster: it may be stopped, or unreachable from here.
- name: Verify that the host is not new to an existing cluster
  ansible.builtin.fail:
    msg: "Nothing was done. {{ membership_not_listed if membership_lists else membership_in_doubt }}"
  when: >-
    facts_node.endpoint not in (membership_lists | first).members | map(attribute='endpoint') if membership_lists
    else membership_identity.doubt | default('') | length > 0
  vars:
    membership_not_listed: >-
      The cluster of {{ rocinante_datacenter }} is running, and {{ inventory_hostname }}
      ({{ facts_node.endpoint }}) is not a member. Add it: ansible-playbook playbooks/add_node.yml -e
      membership_host={{ inventory_hostname }}. If it was removed permanently, remove it from the inventory
    membership_in_doubt: >-
      No node of {{ rocinante_datacenter }} responds, and {{ membership_identity.doubt | default('') }}. Start the
      existing nodes (site.yml with an inventory that does not have this host), then add the host:
      ansible-playbook playbooks/add_node.yml -e membership_host={{ inventory_hostname }}
