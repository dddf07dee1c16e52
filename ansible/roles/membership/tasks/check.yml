---
- name: Choose the host that asks
  ansible.builtin.import_role:
    name: facts
    tasks_from: asker

# Where no cluster runs yet nobody answers, and all nodes of the inventory begin one.
- name: Ask which nodes the cluster has, if it runs
  ansible.builtin.command:
    argv: [rocinante, members, list, --timeout, "5", --output, json, --cluster, "{{ facts_endpoints }}"]
  register: membership_answers
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  check_mode: false
  delegate_to: "{{ item }}"
  loop: "{{ [facts_asker] + ([] if hostvars[facts_asker].facts_enabled.rc == 0 else membership_absent) }}"
  vars:
    membership_absent: "{{ facts_peers | map(attribute='host') | difference(ansible_play_hosts_all) }}"

- name: Refuse a host that is no member of a cluster that runs
  ansible.builtin.assert:
    that:
      - membership_lists | length == 0 or facts_node.endpoint in (membership_lists | first).members | map(attribute='endpoint')
    fail_msg: >-
      Nothing was done. The cluster of {{ rocinante_datacenter }} runs, and {{ inventory_hostname }} ({{ facts_node.endpoint }}) is no
      member of it. Add it: ansible-playbook playbooks/add_node.yml -e membership_host={{ inventory_hostname }}. If it was
      removed for good, take it out of the inventory
    quiet: true
  vars:
    membership_lists: >-
      {{ membership_answers.results | selectattr('rc', 'defined') | selectattr('rc', 'equalto', 0) | map(attribute='stdout')
         | map('from_json') | list }}
