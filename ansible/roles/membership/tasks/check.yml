---
- name: Select the host that runs cluster commands
  ansible.builtin.import_role:
    name: facts
    tasks_from: asker

- name: List the members if the cluster is running
  ansible.builtin.command:
    argv: [rocinante, members, list, --timeout, "5", --output, json, --cluster, "{{ facts_endpoints }}"]
  register: membership_responses
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  # Otherwise any_errors_fatal and run_once still abort the play on an unreachable host.
  ignore_errors: true
  check_mode: false
  delegate_to: "{{ item }}"
  loop: "{{ [facts_asker] + ([] if hostvars[facts_asker].facts_enabled.rc == 0 else membership_absent) }}"
  vars:
    membership_absent: "{{ facts_peers | map(attribute='host') | difference(ansible_play_hosts_all) }}"

- name: Verify that the host is a member of the running cluster
  ansible.builtin.assert:
    that:
      - membership_lists | length == 0 or facts_node.endpoint in (membership_lists | first).members | map(attribute='endpoint')
    fail_msg: >-
      Nothing was done. The cluster of {{ rocinante_datacenter }} is running, and {{ inventory_hostname }}
      ({{ facts_node.endpoint }}) is not a member. Add it: ansible-playbook playbooks/add_node.yml -e
      membership_host={{ inventory_hostname }}. If it was removed permanently, remove it from the inventory
    quiet: true

# No response does not mean that there is no cluster: it may be stopped, or unreachable from here.
- name: Verify that the host is not new to an unresponsive cluster
  ansible.builtin.assert:
    that:
      - membership_lists | length > 0 or membership_identity.doubt | default('') | length == 0
    fail_msg: >-
      Nothing was done. No node of {{ rocinante_datacenter }} responds, and {{ membership_identity.doubt | default('') }}. Start the
      existing nodes (site.yml with an inventory that does not have this host), then add the host:
      ansible-playbook playbooks/add_node.yml -e membership_host={{ inventory_hostname }}
    quiet: true
