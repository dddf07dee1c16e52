---
# The scenario's lab (tests/e2e/hosts). ../../config.yml defines how its hosts are reached.
lab_scenario: "{{ lookup('ansible.builtin.env', 'MOLECULE_SCENARIO_NAME') }}"
lab_name: m{{ lab_scenario }}
lab_directory: /var/lib/rocinante-lab/{{ lab_name }}
lab_source: "{{ lookup('ansible.builtin.env', 'MOLECULE_PROJECT_DIRECTORY') | dirname }}"
lab_tool_python: "{{ lab_source }}/.venv/bin/python"
lab_packages: /var/lib/rocinante-lab-packages
# The datacenters that start on the previous release.
lab_previous: "{{ {'upgrade': ['dc1'], 'together': ['dc1'], 'datacenters': ['dc1', 'dc2']}.get(lab_scenario, []) }}"
lab_inventory: one.yml
lab_report: "{{ lab_source }}/.molecule/{{ lab_scenario }}.json"
