---
- name: Verify that the three remaining nodes form the cluster
  hosts: dc1a:dc1c:dc1d
  become: true
  gather_facts: false
  tasks:
    - name: Gather cluster facts
      ansible.builtin.import_role:
        name: facts

    - name: Verify that the cluster is healthy without the lost node
      ansible.builtin.include_role:
        name: gate
      vars:
        gate_except: [dc1b]

    - name: Verify that exactly these nodes are voters
      ansible.builtin.command:
        argv: [rocinante, members, list, --output, json, --cluster, "{{ facts_node.endpoint }}"]
      register: members_found
      changed_when: false
      failed_when: >-
        (members_found.stdout | from_json).members | map(attribute='name') | sort != ['dc1a', 'dc1c', 'dc1d']
        or (members_found.stdout | from_json).members | selectattr('learner') | list | length > 0

    - name: Verify that every node has the earlier write in its local state
      ansible.builtin.command:
        argv: [rocinante, kv, get, before, --raw, --stale, --cluster, "{{ facts_node.endpoint }}"]
      register: members_key
      changed_when: false
      failed_when: members_key.stdout != 'the fourth'

    - name: Verify that writes succeed
      ansible.builtin.command:
        argv: [rocinante, kv, put, "after/{{ inventory_hostname }}", "1", --cluster, "{{ facts_node.endpoint }}"]
      changed_when: true

    - name: Verify that plaintext is disabled, including on the added nodes
      ansible.builtin.command:
        argv: [grep, "plain: false", /etc/rocinante/rocinante.yaml]
      changed_when: false

    - name: Verify that the nodes reject an unknown token
      ansible.builtin.command:
        argv: [rocinante, kv, get, before, --cluster, "{{ facts_node.endpoint }}"]
      environment:
        ROCINANTE_TOKEN: strange-0123456789abcdef
      register: members_stranger
      changed_when: false
      failed_when: members_stranger.rc == 0 or 'token' not in members_stranger.stderr

- name: Verify that the rate limit agents reach the cluster
  hosts: rate_limits
  become: true
  gather_facts: false
  tasks:
    - name: Exceed a limit
      ansible.builtin.include_tasks: ../tasks/limit.yml
      vars:
        limit_user: members
