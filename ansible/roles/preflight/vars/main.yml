---
preflight_facts: ["!all", "!min", distribution, network, hardware, platform, python, service_mgr]
# The data will be on the file system of the deepest existing directory of its path.
preflight_script: |
  directory=$1
  until [ -d "$directory" ]; do directory=$(dirname "$directory"); done
  free=$(df --output=avail --block-size=1M "$directory")
  echo "directory=$directory"
  echo "free_mib=$(echo "$free" | tail -n 1)"
  echo "synchronized=$(timedatectl show --property=NTPSynchronized --value)"
  echo "ephemeral=$(cat /proc/sys/net/ipv4/ip_local_port_range)"
  echo "reserved=$(cat /proc/sys/net/ipv4/ip_local_reserved_ports)"
preflight_host: "{{ dict(preflight_result.stdout_lines | map('split', '=', 1)) }}"
# The kernel lists reserved ports as 7400,8000-8010.
preflight_unreserved: >-
  {%- set ephemeral = preflight_host.ephemeral.split() | map('int') | list -%}
  {%- set reserved = preflight_host.reserved.split(',') | select | map('split', '-') | list -%}
  {%- set found = [] -%}
  {%- for port in [facts_node.port | int, facts_node.rest | int] if ephemeral and ephemeral[0] <= port <= ephemeral[1] -%}
  {%- for span in reserved if span[0] | int <= port <= span[-1] | int -%}
  {%- else -%}
  {%- set _ = found.append(port) -%}
  {%- endfor -%}
  {%- endfor -%}
  {{ found }}
preflight_platform_problems:
  - >-
    {{ '' if ansible_facts.distribution ~ ' ' ~ ansible_facts.distribution_major_version in preflight_supported and ansible_facts.service_mgr == 'systemd'
       else '%s %s with %s: the supported systems are %s, with systemd'
            | format(ansible_facts.distribution, ansible_facts.distribution_version, ansible_facts.service_mgr, preflight_supported | join(', ')) }}
  - >-
    {{ '' if ansible_facts.architecture in preflight_architectures
       else '%s has the architecture %s, but the package supports only %s. Install the wheel there instead'
            | format(inventory_hostname, ansible_facts.architecture, preflight_architectures | join(', ')) }}
preflight_addresses: "{{ ansible_facts.all_ipv4_addresses + ansible_facts.all_ipv6_addresses }}"
preflight_problems:
  - >-
    {{ '' if facts_has_name or facts_node.address in preflight_addresses
       else '%s is not an address of this host (%s): set rocinante_address' | format(facts_node.address, preflight_addresses | join(', ')) }}
  - >-
    {{ '' if ansible_facts.memtotal_mb >= preflight_memory_mib_min
       else '%s MiB of memory, at least %s are needed' | format(ansible_facts.memtotal_mb, preflight_memory_mib_min) }}
  - >-
    {{ '' if preflight_host.free_mib | int >= preflight_disk_mib_min
       else '%s MiB free in %s, at least %s are needed' | format(preflight_host.free_mib | int, preflight_host.directory, preflight_disk_mib_min) }}
preflight_warnings:
  - "{{ preflight_warning_clock if preflight_host.synchronized != 'yes' else '' }}"
  - "{{ preflight_warning_ports if preflight_unreserved | length > 0 else '' }}"
preflight_warning_clock: >-
  WARNING: the clock of {{ inventory_hostname }} is not synchronized by NTP, according to timedatectl. Install and start
  systemd-timesyncd or chrony.
preflight_warning_ports: >-
  WARNING: on {{ inventory_hostname }} an outgoing connection can take port {{ preflight_unreserved | join(' or ') }}
  (net.ipv4.ip_local_port_range is {{ preflight_host.ephemeral.split() | join('-') }}), and then the node cannot start. Set
  net.ipv4.ip_local_reserved_ports={{ ([preflight_host.reserved] + preflight_unreserved) | select | join(',') }} in /etc/sysctl.d.
# For tasks/agents.yml.
preflight_agent_messages: >-
  {%- set elsewhere = [] -%}
  {%- for result in preflight_agent_configs.results | default([]) if result.content is defined -%}
  {%- set node = hostvars[groups['rocinante'][0]] -%}
  {%- set cluster = node.rocinante_settings.name | default(node.rocinante_cluster) | string -%}
  {%- if (result.content | b64decode | from_yaml).artifact.cluster.name | default(cluster) | string != cluster -%}
  {%- set _ = elsewhere.append(result.item) -%}
  {%- endif -%}
  {%- endfor -%}
  {{ (preflight_agent_problems | rejectattr('kind', 'equalto', 'token') | list
      + preflight_agent_problems | selectattr('kind', 'equalto', 'token') | rejectattr('host', 'in', elsewhere) | list)
     | map(attribute='message') | unique | list }}
