---
# Its settings may be the reason why it has not joined, and it has no vote that the cluster could miss.
- name: Restart the node
  ansible.builtin.import_tasks: activate.yml

- name: Record the restart
  ansible.builtin.set_fact:
    configure_restart_needed: false
