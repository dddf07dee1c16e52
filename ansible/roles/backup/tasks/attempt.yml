---
- name: Save from the next host of each datacenter
  ansible.builtin.include_tasks: save.yml
  when: backup_candidates[:1] == [inventory_hostname]

- name: Retry on another host after a failure
  ansible.builtin.include_tasks: attempt.yml
  when: backup_candidates | length > 0
