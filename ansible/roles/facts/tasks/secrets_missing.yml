---
- name: Generate the tokens that no node uses yet
  when: facts_secrets_loaded.missing is defined
  run_once: true
  block:
    - name: Find the nodes that are down
      ansible.builtin.import_tasks: probe.yml
      vars:
        facts_probe_hosts: "{{ groups[facts_group] | reject('in', ansible_play_hosts_all) | list }}"

    - name: Read the callers of the nodes
      ansible.builtin.command:
        argv: "{{ facts_read_command }}"
        stdin: "{{ lookup('ansible.builtin.file', role_path ~ '/files/read_identity.py') }}"
      loop: "{{ groups[facts_group] | reject('in', facts_probe_known.facts_down) | list }}"
      delegate_to: "{{ item }}"
      become: true
      register: facts_secured_nodes
      changed_when: false
      failed_when: false
      ignore_unreachable: true
      # Otherwise any_errors_fatal and run_once still abort the play on an unreachable host.
      ignore_errors: true
      check_mode: false

    - name: Generate the missing tokens
      rocinante.cluster.secrets:
        step: generate
        reports: "{{ facts_secured_nodes.results }}"
        is_rotation: "{{ facts_rotates | default(false) }}"
        are_lost: "{{ rocinante_secrets_lost | default(false) }}"
      register: facts_secrets_generated
      delegate_to: localhost
      become: false
      vars:
        ansible_become: false # an inventory's variable would override the keyword
      no_log: true

- name: Verify that the control machine has the secrets
  ansible.builtin.fail:
    msg: "{{ 'The rotation stopped.' if facts_secrets_step is defined else 'Nothing was done.' }} {{ facts_secrets.error }}"
  when: facts_secrets.error is defined
  run_once: true
