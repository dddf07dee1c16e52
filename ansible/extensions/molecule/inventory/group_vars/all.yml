---
# The scenario's lab (tests/e2e/hosts). ../../config.yml defines how its hosts are reached.
lab_scenario: "{{ lookup('ansible.builtin.env', 'MOLECULE_SCENARIO_NAME') }}"
lab_name: m{{ lab_scenario }}
lab_directory: /var/lib/rocinante-lab/{{ lab_name }}
lab_source: "{{ lookup('ansible.builtin.env', 'MOLECULE_PROJECT_DIRECTORY') | dirname }}"
lab_tool_python: "{{ lab_source }}/.venv/bin/python"
lab_packages: /var/lib/rocinante-lab-packages
# A scenario that needs the previous release starts on it.
lab_package_options: >-
  {{ {'smoke': ['--previous'], 'vrrp': ['--previous', '--raised'], 'routed': ['--next'],
      'sessions': ['--previous', '--raised', '--next'], 'upgrade': ['--previous', '--raised', '--bad']}.get(lab_scenario, []) }}
lab_inventories: "{{ {'recovery': ['one', 'recovery'], 'vrrp': ['vrrp', 'vrrp_active']}.get(lab_scenario, [lab_scenario]) }}"
lab_authority: "{{ lab_directory }}/authority.crt"
lab_report: "{{ lab_source }}/.molecule/{{ lab_scenario }}.json"
lab_namespace: /run/netns/rocl-{{ lab_name }}-operator
# A background load must not end before its scenario, so this is the time limit of a scenario.
lab_load_s: 5400
# Every connection needs the user, so outside the lab Ansible fails before it sends a packet.
ansible_user: >-
  {{ 'admin' if inventory_hostname == 'localhost' or lab_namespace is exists and lab_namespace is same_file('/proc/self/ns/net')
     else undef('this inventory works only in the network namespace of its lab: use molecule') }}
ansible_python_interpreter: /usr/bin/python3
ansible_ssh_transfer_method: piped
rocinante_backups: "{{ lab_directory }}/backups"
rocinante_ratelimit_limits: "{{ lab_source }}/ansible/extensions/molecule/files/limits.yaml"
