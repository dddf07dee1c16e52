---
- name: Look at all hosts before the first one is touched
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: facts
      vars:
        facts_all_hosts: true
    - preflight
  tasks:
    - name: Refuse a new host of a running cluster
      ansible.builtin.include_role:
        name: membership
        tasks_from: check

    - name: Refuse what would cut nodes off from each other
      ansible.builtin.include_role:
        name: configure
        tasks_from: check

    - name: Refuse invalid settings of scheduled backups
      ansible.builtin.import_role:
        name: backup
        tasks_from: check_schedule

- name: Install and configure
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - install
    - role: configure
      vars:
        configure_stage: true

- name: Wait for all datacenters
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Health and the order of restarts
      when: not ansible_check_mode
      block:
        - name: Wait until all is well
          ansible.builtin.include_role:
            name: gate

        - name: Take over other datacenters, links and who may do what
          ansible.builtin.include_role:
            name: configure
            tasks_from: reload
          when: not configure_restart_needed

        - name: Remove what a failed run has left
          ansible.builtin.include_role:
            name: configure
            tasks_from: clean
          when: not configure_restart_needed and configure_running.stdout is search('[.](next|previous)$', multiline=true)

        - name: Queue the nodes that run with older settings than their file has
          ansible.builtin.include_role:
            name: roll
            tasks_from: order
          vars:
            roll_wanted: "{{ configure_restart_needed }}"

- name: Restart nodes with older settings, one after the other
  hosts: rocinante_roll
  become: true
  gather_facts: false
  serial: 1
  any_errors_fatal: true
  max_fail_percentage: 0
  roles:
    - role: roll
      vars:
        roll_tasks: activate
        roll_revert: revert
        roll_note: >-
          Their new settings are staged in /etc/rocinante/rocinante.yaml.next, and have no effect on a reboot.
          {{ facts_node.name ~ ' has its previous configuration again.' if configure_reverted | default({}) is changed else '' }}
  tasks:
    - name: Remove the previous configuration
      ansible.builtin.include_role:
        name: configure
        tasks_from: clean

- name: Take no plain text any more, where all nodes speak TLS
  hosts: rocinante
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Finish the change to TLS
      ansible.builtin.include_role:
        name: configure
        tasks_from: tls_only
      when:
        - rocinante_tls | default(false) | string | lower == 'true'
        - site_without_tls | length == 0
        - not ansible_check_mode

    - name: Say why plain text is still taken
      ansible.builtin.debug:
        msg: >-
          A node that took plain text goes on to take it: {{ site_without_tls | join(', ') }} may speak nothing else. Run
          site.yml without --limit, and with rocinante_tls for all nodes, to finish the change to TLS.
      when:
        - rocinante_tls | default(false) | string | lower == 'true'
        - site_without_tls | length > 0
        - configure_tls_plain | default(false) | bool
  vars:
    # Nodes that were not in this run, and those that are to have no certificate.
    site_without_tls: >-
      {{ groups['rocinante'] | difference(ansible_play_hosts_all) | sort
         + ansible_play_hosts_all | map('extract', hostvars) | rejectattr('rocinante_tls', 'defined') | map(attribute='inventory_hostname') | list
         + ansible_play_hosts_all | map('extract', hostvars) | selectattr('rocinante_tls', 'defined')
           | selectattr('rocinante_tls', 'in', [false, 'false', 'False']) | map(attribute='inventory_hostname') | list }}

- name: Apply the backup schedule
  hosts: rocinante
  become: true
  gather_facts: false
  tasks:
    - name: Enable or remove scheduled backups
      ansible.builtin.import_role:
        name: backup
        tasks_from: schedule
