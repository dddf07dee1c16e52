---
# The tokens that a node accepts in each rotation step; it presents the first. All nodes accept a token before any node
# presents it.
configure_rotated:
  accept: "{{ configure_tokens_found + configure_tokens }}"
  present: "{{ configure_tokens + configure_tokens_found }}"
  drop: "{{ configure_tokens }}"
# The callers of the inventory, and the generated ones. A host that is behind or new keeps none of its own.
configure_callers: >-
  {{ configure_access + ([] if facts_callers is undefined else facts_callers | rocinante.cluster.merge_callers(
       '' if configure_join | bool or facts_identity.token_source | default('') else (facts_stored.stdout | default('{}') | from_json).access | default(''),
       'widen')) }}
# For tasks/grant.yml. A host that has not been added yet, or has been removed, has no unit.
configure_secured_nodes: >-
  {%- set found = [] -%}
  {%- for result in configure_grant_reports.results -%}
  {%- set report = result.stdout | from_json -%}
  {%- if report.units and 'name: ansible-operator' in report.access -%}
  {%- set _ = found.append({
        'host': result.item,
        'written_s': report.tokens.written_s,
        'outdated': facts_callers | rocinante.cluster.list_outdated_tokens(report.access),
        'needs_grant': facts_callers | rocinante.cluster.changes_callers(report.access, 'accept')}) -%}
  {%- endif -%}
  {%- endfor -%}
  {{ found }}
configure_access_header: "# Written by Ansible from the inventory: it will be replaced."
configure_left_out_comment: "{{ ['# left out: ' ~ facts_absent | join(' ')] if facts_absent | default([]) else [] }}"
configure_controllers: >-
  {{ facts_peers | map('dict2items') | map('selectattr', 'key', 'in', ['name', 'address', 'port', 'rest', 'listen'])
     | map('items2dict') | list }}
# Changes to links, authentication and the other datacenters need only a reload.
configure_restart_settings: >-
  {{ configure_settings | dict2items | rejectattr('key', 'in', ['links', 'auth']) | items2dict }}
# The other datacenters, in the format of the configuration file.
configure_datacenters: >-
  {%- set found = [] -%}
  {%- for name, nodes in facts_nodes | rejectattr('datacenter', 'equalto', rocinante_datacenter) | groupby('datacenter') -%}
  {%- set _ = found.append({'name': name, 'controllers': nodes | map('dict2items')
        | map('selectattr', 'key', 'in', ['address', 'port']) | map('items2dict') | list}) -%}
  {%- endfor -%}
  {{ found }}
configure_restart_node: "{{ facts_node | dict2items | rejectattr('key', 'equalto', 'endpoint') | items2dict }}"
# The host has not been a member of the current cluster, so any files from an earlier membership are ignored.
configure_is_new: "{{ configure_join | bool or not configure_before.stat.exists }}"
configure_tls_mode: "{{ configure_tls | string | lower }}"
configure_tls_files:
  authority: /etc/rocinante/tls/authority.crt
  certificate: /etc/rocinante/tls/node.crt
  key: /etc/rocinante/tls/node.key
# Ansible does not parse hidden directories as inventory. An existing CA may be in the visible one, from 0.4.0.
configure_tls_default_directory: >-
  {{ inventory_dir }}/{{ 'certificates' if (inventory_dir ~ '/certificates/authority.crt') is exists else '.certificates' }}
# The REST API rejects requests for an unknown DNS name, even if the certificate covers it.
configure_tls_host_names: >-
  {{ [] if configure_tls_mode == 'false' else configure_tls_names | reject('search', '^[0-9.]+$|[:*]') | map('lower')
     | map('regex_replace', '[.]$', '') | unique | list }}
configure_outside: "{{ facts_nodes | map(attribute='host') | reject('in', ansible_play_batch) | list }}"
configure_tls_host_script: "{{ lookup('ansible.builtin.file', 'node_files.py') }}"
# A new directory with a relative path is created next to the playbook.
configure_tls_path: >-
  {{ [playbook_dir, inventory_dir, '.' | realpath] | product([configure_tls_directory | expanduser]) | map('path_join')
     | select('directory') | first | default(configure_tls_directory) }}
# The input and the output of files/tls_plan.py.
configure_tls_request:
  host: "{{ inventory_hostname }}"
  name: "{{ facts_node.name }}"
  address: "{{ facts_node.address }}"
  names: "{{ configure_tls_names }}"
  days: "{{ configure_tls_days }}"
  directory: "{{ configure_tls_path }}"
  # Ansible Vault may have encrypted these files, which only a lookup can decrypt.
  decrypted: >-
    {%- set files = {} -%}
    {%- for path in [playbook_dir] | product([configure_tls_path | expanduser], ['authority.key', 'next.key']) | map('path_join') | select('file') -%}
    {%- set _ = files.update({path | basename: lookup('ansible.builtin.file', path, errors='ignore')}) -%}
    {%- endfor -%}
    {{ files }}
  clients_know: "{{ configure_clients_know | bool }}"
  joining: "{{ inventory_hostname if configure_join | bool else membership_host | default('') }}"
  provided: >-
    {%- set files = {} -%}
    {%- for kind, given in [('authority', configure_tls_authority), ('certificate', configure_tls_certificate),
                            ('key', configure_tls_key), ('chain', configure_tls_chain)] if given -%}
    {%- set places = [inventory_dir, '.' | realpath] | product([given | expanduser]) | map('path_join') | unique | list -%}
    {%- set path = places | select('exists') | first | default('') -%}
    {%- set content = lookup('ansible.builtin.file', path, errors='ignore') if path else none -%}
    {%- set _ = files.update({kind: {'path': path or places | join(' or '), 'content': content}}) -%}
    {%- endfor -%}
    {{ files }}
  hosts: >-
    {%- set hosts = {} -%}
    {%- for node in facts_nodes -%}
    {%- set outside = configure_tls_outside.results | default([]) | selectattr('item', 'equalto', node.host) | list -%}
    {%- set files = (outside + [hostvars[node.host].configure_tls_read | default({})])[0].stdout | default('') -%}
    {%- set own_files = configure_tls_read.stdout | default('') -%}
    {%- set _ = hosts.update({node.host: {
          'datacenter': node.datacenter,
          'directory': hostvars[node.host].rocinante_tls_directory | default(''),
          'authority': hostvars[node.host].rocinante_tls_authority | default(''),
          'files': own_files if node.host == inventory_hostname else files,
          'unreachable': node.host not in ansible_play_batch and not files}}) -%}
    {%- endfor -%}
    {{ hosts }}
configure_tls_result: "{{ configure_tls_planned.stdout | default('{}', true) | from_json }}"
# A running node keeps these files until its own restart, so that a reboot never applies untested settings.
configure_staged_files:
  - /etc/rocinante/rocinante.yaml
  - "/etc/rocinante/{{ facts_node.name }}.settings"
configure_suffix: "{{ '.next' if configure_staged else '' }}"
configure_yaml:
  artifact:
    cluster: "{{ configure_yaml_cluster | combine(configure_settings, recursive=true) }}"
configure_yaml_cluster: >-
  {{ {
       'name': configure_cluster,
       'datacenter': rocinante_datacenter,
       'controllers': configure_controllers,
       'auth': {'tokenFile': '/etc/rocinante/tokens'}
               | combine({'accessFile': '/etc/rocinante/access.yaml'} if configure_callers else {}),
     }
     | combine({'tls': configure_tls_files | combine({'plain': configure_tls_plain})} if configure_tls_mode != 'false' else {})
     | combine({'rest': {'allowedHosts': configure_tls_host_names}} if configure_tls_host_names else {})
     | combine({'datacenters': configure_datacenters} if configure_datacenters else {}) }}
configure_access_text: |
  {{ configure_access_header }}
  {{ {'callers': configure_callers} | to_nice_yaml(indent=2, sort_keys=false, width=120) }}
# The output of files/node_state.py.
configure_state: "{{ configure_state_read.stdout | from_json }}"
# Whether the node runs with its settings, and has no pending step. Only the entry point `check` lists pending TLS files.
configure_is_settled: >-
  {%- set state = configure_state -%}
  {{ state.unit_state == 'active' and state.is_enabled and state.runs_with_settings and state.has_tokens
     and not configure_join | bool and not facts_identity.token_source | default('')
     and (not state.files['authority.crt'] if configure_tls_mode == 'false' else configure_tls_result.pending | default(['unknown']) == []) }}
# What tasks/write.yml leaves in /etc/rocinante, in the format of files/node_state.py.
configure_files: >-
  {%- set public = 'root:root 0644' -%}
  {%- set files = {'.': {'access': 'root:root 0755', 'sha256': ''} } -%}
  {%- for name, source in [('rocinante.yaml', 'rocinante.yaml.j2'), (facts_node.name ~ '.env', 'node.env.j2'),
                           (facts_node.name ~ '.settings', 'node.settings.j2')] -%}
  {%- set _ = files.update({name: {'access': public, 'sha256': lookup('ansible.builtin.template', source) | hash('sha256')} }) -%}
  {%- endfor -%}
  {%- if configure_callers -%}
  {%- set _ = files.update({'access.yaml': {'access': 'root:rocinante 0640', 'sha256': configure_access_text | hash('sha256')} }) -%}
  {%- endif -%}
  {%- if configure_tls_mode == 'true' and not configure_tls_plain -%}
  {%- set _ = files.update({'authority.crt': {'access': public, 'sha256': configure_state.files['tls/authority.crt'].sha256 | default('')} }) -%}
  {%- endif -%}
  {{ files }}
configure_files_match: "{{ configure_state.files | combine(configure_files) == configure_state.files }}"
# For check mode: omits the sections that refer to files which only a real run writes.
configure_yaml_checked:
  artifact:
    cluster: >-
      {{ configure_yaml_cluster | dict2items | rejectattr('key', 'in', ['auth', 'tls']) | items2dict
         | combine(configure_settings, recursive=true) }}
# For tasks/verify_access.yml. A request may be accepted if rocinante_access lists its caller, with no more than those rights.
configure_tokens_installed: >-
  {{ (configure_tokens_read.content | default('') | b64decode).splitlines() | map('trim') | select | reject('match', '#') | list }}
configure_is_open: "{{ 'anonymous' in (configure_tokens_installed or configure_tokens) }}"
# If the inventory sets no tokens, the operator may maintain the file.
configure_tokens_differ: >-
  {{ (rocinante_tokens is defined or configure_tokens != ['anonymous'])
     and configure_tokens_read.content is defined and configure_tokens_installed != configure_tokens }}
configure_rest_address: "{{ facts_node.endpoint.rpartition(':')[0] }}:{{ facts_node.rest }}"
configure_login_callers: "{{ configure_access | selectattr('name', 'equalto', configure_login.json.name | default('')) | list }}"
configure_login_is_listed: >-
  {{ configure_login_callers | length > 0
     and ('admin' not in configure_login.json.rights or 'admin' in configure_login_callers | map(attribute='may') | flatten) }}
