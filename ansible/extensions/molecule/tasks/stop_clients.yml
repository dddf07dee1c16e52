---
- name: Stop the clients
  ansible.builtin.file:
    path: "{{ lab_directory }}/connected"
    state: absent

- name: Verify that no flow was refused, cut or moved
  ansible.builtin.async_status:
    jid: "{{ clients_job.ansible_job_id }}"
  register: clients_result
  until: clients_result is finished
  retries: 120
  delay: 1

- name: Show the result
  ansible.builtin.debug:
    var: clients_result.stdout
