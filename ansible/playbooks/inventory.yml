---
# Every playbook begins with these plays, which change no host. It may pass these variables for the summary that
# callback_plugins/run_summary.py prints:
#   summary_groups     the groups whose hosts it updates, by default those of all nodes and agents
#   summary_catch_up   what to do about hosts that --limit excludes
#   summary_next_step  what to do after a successful run
# checked_hosts has the patterns of the hosts that must have finished the previous upgrade, by default summary_groups.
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

- name: Check the previous upgrade
  hosts: >-
    {{ (checked_hosts | default(summary_groups | default(['rocinante'] + facts_agent_groups) | select('in', groups) | list)
        if site_scope is undefined else []) | join(',') or '!all' }}
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars_files: [../roles/facts/vars/main.yml]
  tasks:
    # The later plays decide whether the run can do without a host that is down.
    - name: Look for steps that the host lacks
      rocinante.cluster.unfinished_upgrade: {}
      register: previous_upgrade
      ignore_unreachable: true
      # Otherwise any_errors_fatal still aborts the play on an unreachable host.
      ignore_errors: true

    - name: Verify that the check has run
      ansible.builtin.fail:
        msg: >-
          Nothing was done. Cannot check whether {{ inventory_hostname }} has finished the previous upgrade:
          {{ previous_upgrade.msg | default('') }} {{ previous_upgrade.module_stderr | default('') }}
          Repair the host, or exclude it with --limit.
      when: previous_upgrade is reachable and previous_upgrade.missing_step is undefined

    - name: Verify that the previous upgrade is finished
      ansible.builtin.fail:
        msg: "Nothing was done. Finish the upgrade with 0.11 and its collection first. {{ inventory_hostname }} {{ previous_upgrade.missing_step }}."
      when: previous_upgrade.missing_step | default('') | length > 0
