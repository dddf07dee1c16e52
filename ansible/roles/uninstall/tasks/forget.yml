---
# Drains would wait for the stopped agents of this host, because it might still have clients.
- name: Find a node of each datacenter that responds
  ansible.builtin.import_role:
    name: facts
    tasks_from: probe
  vars:
    facts_probe_hosts: "{{ uninstall_informed }}"

- name: Report the retirement of the host to the cluster
  ansible.builtin.command:
    argv: [rocinante, backend, forget, "{{ uninstall_retirement.hostname }}"]
  loop: >-
    {{ uninstall_nodes | dict2items | selectattr('key', 'in', uninstall_informed)
       | rejectattr('key', 'in', facts_probe_failures + facts_probe_known.facts_down) | unique(attribute='value') | map(attribute='key') | list }}
  delegate_to: "{{ item }}"
  register: uninstall_forgotten
  changed_when: uninstall_forgotten.rc | default(1) == 0
  failed_when: false
  ignore_unreachable: true

- name: Verify that the host blocks no drain
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} is uninstalled, but may block drains, because the cluster did not respond. Run this again, or
      `rocinante backend forget {{ uninstall_retirement.hostname }}` on a node
  # Exit status 1 means that there was nothing to forget.
  when: uninstall_forgotten.results | map(attribute='rc', default=3) | list | default([3], true) | max > 1
