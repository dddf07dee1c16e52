---
# Every playbook begins with this play, which changes no host. It may pass these variables for the summary that
# callback_plugins/run_summary.py prints:
#   summary_groups     the groups whose hosts it updates, by default those of all nodes and agents
#   summary_catch_up   what to do about hosts that --limit excludes
#   summary_next_step  what to do after a successful run
- name: Check the inventory
  hosts: ["{{ facts_hosts_pattern }}", "{{ site_scope | default('&all') }}"]
  gather_facts: false
  any_errors_fatal: true
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    - name: Check the addresses and the groups
      ansible.builtin.import_role:
        name: facts
        tasks_from: inventory
        rolespec_validate: false
      run_once: true

    - name: Record the hosts that this run leaves out
      ansible.builtin.set_fact:
        facts_summary:
          left_out: >-
            {{ summary_groups | default(['rocinante'] + facts_agent_groups) | select('in', groups) | map('extract', groups)
               | map('sort') | flatten | unique | reject('in', ansible_play_hosts_all) | list }}
          catch_up: >-
            {{ summary_catch_up | default('They keep their previous tokens, permissions, certificates and settings. When they are back, run site.yml.') }}
          next_step: "{{ summary_next_step | default('') }}"
      run_once: true
