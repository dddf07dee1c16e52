---
# Makes the nodes of configure_grant_hosts accept the generated token of this host, also those outside the run. site.yml
# removes the permissions that are no longer needed.
- name: Find the nodes that are down
  ansible.builtin.import_role:
    name: facts
    tasks_from: probe
  vars:
    facts_probe_hosts: "{{ configure_grant_hosts }}"

- name: Read the callers of the nodes
  ansible.builtin.command:
    argv: "{{ facts_read_command }}"
    stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/../facts/files/read_identity.py') }}"
  loop: "{{ configure_grant_hosts | reject('in', facts_probe_known.facts_down) | list }}"
  delegate_to: "{{ item }}"
  register: configure_grant_reports
  changed_when: false

- name: Verify that the cluster has been secured, and that the control machine has its current tokens
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} was not changed.
      {% if configure_secured_nodes %}{{ configure_newest_node.host }} does not accept the tokens of this machine
      ({{ configure_newest_node.outdated | join(', ') }}). {{ facts_outdated_advice }}{% else %}rocinante_secure is new to its cluster:
      run playbooks/rotate_secrets.yml{% endif %}
  vars:
    # The others may have missed the last rotation.
    configure_newest_node: "{{ configure_secured_nodes | max(attribute='written_s') }}"
  when:
    - configure_grant_reports.results | default([]) | length > 0
    - configure_secured_nodes | length == 0 or configure_newest_node.outdated | length > 0

- name: Grant the permissions that the host needs
  ansible.builtin.include_tasks: callers.yml
  vars:
    configure_caller_step: widen
    configure_caller_hosts: "{{ configure_secured_nodes | rejectattr('outdated') | selectattr('needs_grant') | map(attribute='host') | list }}"
  when: configure_caller_hosts | length > 0
