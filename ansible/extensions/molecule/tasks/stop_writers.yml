---
- name: Stop the writers
  ansible.builtin.copy:
    content: ""
    dest: "{{ lab_directory }}/stop"
    mode: "0644"

- name: Wait for the writers' report
  ansible.builtin.wait_for:
    path: "{{ lab_report }}"
    timeout: 120

- name: Read the report
  ansible.builtin.set_fact:
    writers_report: "{{ lookup('ansible.builtin.file', lab_report) | from_json }}"

- name: Verify that no write was lost, duplicated or failed, and the number of restarts
  ansible.builtin.assert:
    that:
      - writers_report.acknowledged > 0
      - writers_report.lost == 0
      - writers_report.twice == 0
      - writers_report.errors == 0
      - writers_report.nodes | length == writers_restarts
    fail_msg: "{{ writers_report | to_json }}"
