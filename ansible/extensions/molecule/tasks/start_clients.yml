---
- name: Start the TCP and UDP clients
  ansible.builtin.command:
    argv: "{{ [lab_tool_python, '-m', 'tests.e2e.hosts.echo_clients', lab_directory ~ '/connected', lab_service] + clients_options | default([]) }}"
    chdir: "{{ lab_source }}"
  async: "{{ lab_load_s }}"
  poll: 0
  register: clients_job
  changed_when: true

- name: Wait until the clients are connected
  ansible.builtin.wait_for:
    path: "{{ lab_directory }}/connected"
    timeout: 180
