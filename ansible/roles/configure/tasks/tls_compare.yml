---
- name: Read the host's certificates
  ansible.builtin.import_tasks: tls_read.yml

# With --limit, or for a new host or datacenter, only other hosts know which CA the cluster uses.
- name: Read the hosts outside this play
  ansible.builtin.include_tasks: tls_outside.yml
  when: configure_outside | length > 0

- name: Compare the certificates with the inventory
  ansible.builtin.import_tasks: tls_plan.yml
