---
- name: Require the confirmation for this host
  ansible.builtin.assert:
    that:
      - inventory_hostname in uninstall_hosts
    fail_msg: "Nothing was done. uninstall_confirm names neither {{ inventory_hostname }} nor its datacenter"
    quiet: true

- name: Read the identity stored on the host
  ansible.builtin.command:
    argv: [python3, -I, "-", /etc/rocinante, /var/lib/rocinante]
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/../facts/files/read_identity.py') }}"
  register: uninstall_identity
  changed_when: false
  check_mode: false

- name: Find the nodes that are down
  ansible.builtin.import_role:
    name: facts
    tasks_from: probe
  vars:
    facts_probe_hosts: "{{ uninstall_witnesses }}"

- name: List the members of the host's datacenter, unless it is uninstalled too
  ansible.builtin.command:
    argv: [rocinante, members, list, --timeout, "5", --output, json]
    removes: /etc/rocinante/rocinante.yaml
  register: uninstall_responses
  delegate_to: "{{ item }}"
  loop: "{{ uninstall_witnesses | reject('in', facts_probe_failures + facts_probe_known.facts_down) | list }}"
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  check_mode: false

- name: Verify that the host is not a member of a remaining datacenter
  ansible.builtin.assert:
    that:
      - uninstall_memberships | length == 0
    fail_msg: >-
      Nothing was done. {{ inventory_hostname }} is still a member of {{ uninstall_remaining | join(' or ') }}. Remove it first:
      ansible-playbook playbooks/remove_node.yml -e membership_host={{ inventory_hostname }}. To uninstall a whole datacenter, name the
      datacenter in uninstall_confirm
    quiet: true

- name: Verify that the host's membership is known
  ansible.builtin.assert:
    that:
      - uninstall_witnesses | length == 0 or uninstall_member_lists | length > 0
    fail_msg: >-
      Nothing was done. {{ inventory_hostname }} may still be a member of {{ uninstall_remaining | join(' or ') }}: `rocinante members list`
      failed on {{ uninstall_witnesses | join(', ') }}.
      {% if uninstall_peers %}Start that datacenter and run playbooks/remove_node.yml, or name the whole datacenter in uninstall_confirm.
      {% else %}If that datacenter no longer exists, disable the node first:
      systemctl disable --now {{ uninstall_stored.units | map('regex_replace', '^', 'rocinante@') | join(' ') }}{% endif %}
    quiet: true

- name: Verify that no program of the operator would keep attracting clients
  rocinante.cluster.balancer_host:
    step: check_retirement
  register: uninstall_retirement
