---
backup_config: /etc/rocinante/rocinante.yaml
backup_owner: rocinante
backup_units: /etc/systemd/system/rocinante-backup
backup_salvaging: false
# Not ansible_play_hosts: in a rescue it lacks the hosts that did not fail themselves.
backup_hosts: "{{ ansible_play_hosts_all | map('extract', hostvars) | list }}"
backup_status_command: [rocinante, status, --timeout, "5", --output, json, --cluster, "{{ facts_endpoints }}"]
# The nodes that responded to that command.
backup_status_nodes: "{{ (backup_status.stdout | default('{}', true) | from_json).nodes | default([]) | selectattr('answered') | list }}"

# --- backup
# The hosts that can still try to save this datacenter; none once it is saved.
backup_candidates: >-
  {%- set peers = backup_hosts | selectattr('rocinante_datacenter', 'equalto', rocinante_datacenter) | selectattr('backup_done', 'defined') | list -%}
  {{ [] if peers | selectattr('backup_done') | list
     else peers | selectattr('backup_leader') | rejectattr('backup_tried') | map(attribute='inventory_hostname') | list }}
# The hosts of the datacenters without a backup; in check mode, of those without a leader.
backup_unsaved: >-
  {%- set proof = 'backup_leader' if ansible_check_mode else 'backup_done' -%}
  {%- set saved = backup_hosts | selectattr(proof, 'defined') | selectattr(proof) | map(attribute='rocinante_datacenter') | list -%}
  {{ backup_hosts | rejectattr('rocinante_datacenter', 'in', saved) | list }}

# --- restore
backup_path: "{{ backup_file if backup_file is abs else facts_located }}"
backup_file_cluster: "{{ backup_header.stdout | regex_findall('\"cluster\": \"([^\"]*)\"') | join }}"
backup_file_datacenter: "{{ backup_header.stdout | regex_findall('\"datacenter\": \"([^\"]*)\"') | join }}"
backup_file_bytes: "{{ backup_header.stdout | regex_findall('^ROCINANTE-SNAPSHOT .*\"bytes\": ([0-9]+)') | join }}"
backup_host_cluster: "{{ (backup_config_read.content | default('') | b64decode | from_yaml).artifact.cluster | default({}) }}"
backup_restore_command:
  - rocinante
  - snapshot
  - restore
  - "{{ backup_scratch }}/restore.snap"
  - --config
  - "{{ backup_config }}"
  - --name
  - "{{ facts_node.name }}"
  - --lineage
  - "{{ backup_lineage }}"

# --- recovery
# The hosts whose nodes may be started. After a rollback these have the most common previous lineage: nodes without data
# cannot serve, and an interrupted earlier run may have left two lineages.
backup_startable: >-
  {%- set stored = backup_hosts | selectattr('backup_rollback.stdout', 'defined') | selectattr('backup_rollback.stdout', 'match', 'lineage=') | list -%}
  {%- set largest = namespace(hosts=[]) -%}
  {%- for lineage, hosts in stored | groupby('backup_rollback.stdout') if hosts | length > largest.hosts | length -%}
  {%- set largest.hosts = hosts | map(attribute='inventory_hostname') | list -%}
  {%- endfor -%}
  {{ largest.hosts if backup_rollback is defined and backup_rollback is not skipped else ansible_play_hosts_all }}
backup_responding: "{{ backup_hosts | map(attribute='backup_observed', default=[]) | flatten }}"
backup_serving: "{{ backup_responding | selectattr('role', 'equalto', 'leader') | list }}"
backup_repeat_command: >-
  ansible-playbook {% for source in ansible_inventory_sources %}-i {{ source | quote }} {% endfor -%}
  {{ (role_path | dirname | dirname ~ '/playbooks/' ~ ('lost_majority.yml' if backup_salvaging else 'restore.yml')) | quote }}
  -e backup_confirm={{ rocinante_datacenter | quote }}
  {%- if not backup_salvaging %} -e backup_file={{ backup_file | quote }}{% endif %}
  {%- if backup_secrets %} -e backup_secrets={{ backup_secrets | quote }}{% endif %}
  {%- if backup_from_cluster %} -e backup_from_cluster={{ backup_from_cluster | quote }}{% endif %}
backup_report: "{{ lookup('ansible.builtin.template', 'report.j2').split() | join(' ') }}"
