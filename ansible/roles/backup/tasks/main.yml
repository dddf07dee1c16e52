---
- name: Select the local directory
  ansible.builtin.import_tasks: directory.yml

- name: Check whether the host is down
  ansible.builtin.import_role:
    name: facts
    tasks_from: probe
  vars:
    facts_probe_hosts: ["{{ inventory_hostname }}"]
    facts_probe_timeout_s: 60 # the only host with a leader may be heavily loaded

- name: Find the leader from every host that responds
  ansible.builtin.command:
    argv: "{{ backup_status_command }}"
  register: backup_status
  changed_when: false
  failed_when: false
  ignore_unreachable: true
  check_mode: false
  when: inventory_hostname not in facts_probe_failures + facts_probe_known.facts_down

- name: Record which hosts can back up their datacenter
  ansible.builtin.set_fact:
    backup_leader: "{{ backup_status_nodes | selectattr('role', 'equalto', 'leader') | sort(attribute='term') | map(attribute='endpoint') | list }}"
    backup_tried: false
    backup_done: false

- name: Save each datacenter
  ansible.builtin.include_tasks: attempt.yml
  when: not ansible_check_mode

- name: Fail for the datacenters that were not saved
  ansible.builtin.fail:
    msg: >-
      No backup of {{ backup_unsaved | map(attribute='rocinante_datacenter') | unique | join(', ') }}.
      {% for host in backup_unsaved %}{{ host.inventory_hostname }}:
      {{ 'saving failed, see above' if host.backup_tried | default(false)
         else 'unreachable' if host.backup_status is skipped or host.backup_status.unreachable | default(false)
         else host.backup_status.stderr | default('') | trim or host.backup_status.msg | default('') or 'found no leader' }}.
      {% endfor %}A datacenter is saved only while it has a leader and one of its hosts responds
  when: backup_unsaved | length > 0
  run_once: true
