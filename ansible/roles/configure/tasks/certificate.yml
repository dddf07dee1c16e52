---
# Installs the files that configure_tls_action returns. A running node loads them without a restart.
- name: Read the host's certificates
  ansible.builtin.import_tasks: tls_read.yml

- name: Determine which TLS files to install
  ansible.builtin.import_tasks: tls_plan.yml

- name: Install the TLS files
  when: configure_tls_result.files | length > 0
  block:
    - name: Replace the TLS files atomically
      ansible.builtin.command:
        argv: [python3, -I, -c, "{{ configure_tls_host_script }}", install, /etc/rocinante/tls, rocinante]
        stdin: "{{ configure_tls_result.files | to_json }}"
      register: configure_tls_installed
      changed_when: true
      no_log: true
  rescue:
    - name: Report why the TLS files were not installed
      ansible.builtin.fail:
        msg: >-
          Cannot install the TLS files in /etc/rocinante/tls on {{ inventory_hostname }}:
          {{ configure_tls_installed.stderr | default('', true) or configure_tls_installed.msg | default('see above') }}.
          They are replaced together or not at all, so the node keeps working. Fix the cause and run the playbook again.
