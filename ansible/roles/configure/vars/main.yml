---
# For tasks/secrets.yml. plugins/modules/secrets.py describes its result.
configure_uncontacted: >-
  {{ groups['rocinante'] | map('extract', hostvars) | rejectattr('facts_stored', 'defined') | map(attribute='inventory_hostname') | list }}
configure_security: "{{ hostvars['localhost'].configure_secrets.nodes[inventory_hostname] }}"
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
configure_tls_mode: "{{ configure_security.tls | string | lower }}"
configure_tls_files:
  authority: /etc/rocinante/tls/authority.crt
  certificate: /etc/rocinante/tls/node.crt
  key: /etc/rocinante/tls/node.key
# The REST API rejects requests for an unknown DNS name, even if the certificate covers it.
configure_tls_host_names: >-
  {{ [] if configure_tls_mode == 'false' else configure_security.tls_names | reject('search', '^[0-9.]+$|[:*]') | list }}
configure_tls_source: "{{ configure_tls_files if not configure_security.uses_secret else {'names': configure_tls_extra} if configure_tls_extra else {} }}"
configure_tls_extra: "{{ configure_security.tls_names }}"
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
               | combine({'accessFile': '/etc/rocinante/access.yaml'} if configure_security.has_access else {})
               | combine({'secretFile': '/etc/rocinante/secret'} if configure_security.uses_secret else {}),
     }
     | combine({'tls': configure_tls_source | combine({'plain': configure_tls_plain})} if configure_tls_mode != 'false' else {})
     | combine({'rest': {'allowedHosts': configure_tls_host_names}} if configure_tls_host_names else {})
     | combine({'datacenters': configure_datacenters} if configure_datacenters else {}) }}
# The output of files/node_state.py.
configure_state: "{{ configure_state_read.stdout | from_json }}"
# Whether the node runs with its settings, and has no pending step.
configure_is_settled: >-
  {%- set state = configure_state -%}
  {{ state.unit_state == 'active' and state.is_enabled and state.runs_with_settings and not configure_join | bool
     and not (configure_tls_mode == 'false' and state.files['authority.crt']) }}
# What tasks/write.yml leaves in /etc/rocinante, in the format of files/node_state.py.
configure_files: >-
  {%- set public = 'root:root 0644' -%}
  {%- set files = {'.': {'access': 'root:root 0755', 'sha256': ''} } -%}
  {%- for name, source in [('rocinante.yaml', 'rocinante.yaml.j2'), (facts_node.name ~ '.env', 'node.env.j2'),
                           (facts_node.name ~ '.settings', 'node.settings.j2')] -%}
  {%- set _ = files.update({name: {'access': public, 'sha256': lookup('ansible.builtin.template', source) | hash('sha256')} }) -%}
  {%- endfor -%}
  {%- if configure_tls_mode == 'true' and not configure_tls_plain -%}
  {%- set _ = files.update({'authority.crt': {'access': public, 'sha256': configure_state.files['tls/authority.crt'].sha256 | default('')} }) -%}
  {%- endif -%}
  {{ files }}
configure_files_match: "{{ configure_state.files | combine(configure_files) == configure_state.files }}"
# For check mode, without the files that only a real run writes. The facts role's tasks/valid.yml provides the token file.
configure_yaml_checked:
  artifact:
    cluster: >-
      {{ configure_yaml_cluster | dict2items | rejectattr('key', 'in', ['auth', 'tls']) | items2dict
         | combine({'auth': {'tokenFile': 'TEMPORARY_TOKEN_FILE'} }, configure_settings, recursive=true) }}
# For tasks/verify_access.yml. A request may be accepted if rocinante_access lists its caller, with no more than those rights.
configure_url: "{{ 'http' if configure_tls_mode == 'false' else 'https' }}://{{ facts_node.endpoint.rpartition(':')[0] }}:{{ facts_node.rest }}"
configure_login_callers: "{{ configure_access | selectattr('name', 'equalto', configure_login.json.name | default('')) | list }}"
configure_login_is_listed: >-
  {{ configure_login_callers | length > 0
     and ('admin' not in configure_login.json.rights or 'admin' in configure_login_callers | map(attribute='may') | flatten) }}
