---
- name: Stop the users of the shop
  ansible.builtin.file:
    path: "{{ lab_directory }}/shopping"
    state: absent

- name: Verify that no request failed and no user was logged out
  ansible.builtin.async_status:
    jid: "{{ shoppers_job.ansible_job_id }}"
  register: shoppers_result
  until: shoppers_result is finished
  retries: 120
  delay: 1

- name: Show the result
  ansible.builtin.debug:
    var: shoppers_result.stdout
