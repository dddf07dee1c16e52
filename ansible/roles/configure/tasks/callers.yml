---
# Takes the generated callers of configure_caller_hosts through configure_caller_step (plugins/plugin_utils/callers.py).
- name: Read the access file
  ansible.builtin.slurp:
    src: /etc/rocinante/access.yaml
  loop: "{{ configure_caller_hosts | default([inventory_hostname]) }}"
  delegate_to: "{{ item }}"
  register: configure_caller_files
  failed_when: configure_caller_files is failed and not ansible_check_mode
  check_mode: false

- name: Write the generated callers to the access file
  ansible.builtin.copy:
    content: |
      {{ configure_access_header }}
      {{ {'callers': facts_callers | rocinante.cluster.update_callers(item.content | b64decode, configure_caller_step)}
         | to_nice_yaml(indent=2, sort_keys=false, width=120) }}
    dest: /etc/rocinante/access.yaml
    owner: root
    group: rocinante
    mode: "0640"
    validate: rocinante access check %s
  loop: "{{ configure_caller_files.results | selectattr('content', 'defined') | list }}"
  loop_control:
    label: "{{ item.item }}"
  delegate_to: "{{ item.item }}"

- name: Load the access file # noqa: command-instead-of-module  (the module would start the node)
  ansible.builtin.command:
    argv: [systemctl, try-reload-or-restart, "rocinante@{{ hostvars[item].rocinante_name | default(item) }}"]
  loop: "{{ configure_caller_hosts | default([inventory_hostname]) }}"
  delegate_to: "{{ item }}"
  changed_when: false
