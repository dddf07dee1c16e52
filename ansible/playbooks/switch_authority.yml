---
# The last two steps of replacing the CA. This is a part of the rotations, which select it with the pattern authority_scope.
- name: Switch to the next CA once all clients trust it
  hosts: [rocinante, "{{ authority_scope | default('!all') }}"]
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Present certificates from the next CA
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: authority_present

    - name: Record whether the node moves between the cluster secret and certificate files
      ansible.builtin.set_fact:
        rotate_needs_restart: "{{ hostvars['localhost'].configure_secrets.nodes[inventory_hostname].changes_certificate }}"
      when: not ansible_check_mode

- name: Restart the nodes that get their certificates in another way
  ansible.builtin.import_playbook: site.yml
  vars:
    site_scope: >-
      {{ '&all' if hostvars is defined and hostvars.values() | map(attribute='rotate_needs_restart', default=false) is any else '!all' }}

- name: Finish the rotation
  hosts: [rocinante, "{{ authority_scope | default('!all') }}"]
  become: true
  gather_facts: false
  any_errors_fatal: true
  max_fail_percentage: 0
  tasks:
    - name: Remove the old CA
      ansible.builtin.include_role:
        name: configure
        tasks_from: rotate
      vars:
        configure_step: authority_revoke
      when: not ansible_check_mode
