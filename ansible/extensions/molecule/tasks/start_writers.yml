---
- name: Remove the files of earlier writers
  ansible.builtin.file:
    path: "{{ item }}"
    state: absent
  loop: ["{{ lab_directory }}/stop", "{{ lab_report }}"]

- name: Start eight writers in the operator's network
  ansible.builtin.command:
    argv:
      - nsenter
      - --net=/run/netns/rocl-{{ lab_name }}-operator
      - "{{ lab_tool_python }}"
      - -m
      - tests.e2e.hosts.load
      - 10.81.1.11:7400,10.81.1.12:7400,10.81.1.13:7400
      - --rest=10.81.1.11:7401,10.81.1.12:7401,10.81.1.13:7401
      - --seconds={{ lab_load_s }}
      - --stop-file={{ lab_directory }}/stop
      - --report={{ lab_report }}
    chdir: "{{ lab_source }}"
  environment: "{{ writers_environment | default({}) }}"
  async: "{{ lab_load_s }}"
  poll: 0
  changed_when: true
