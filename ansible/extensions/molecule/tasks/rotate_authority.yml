---
- name: Make all nodes and agents trust both CAs
  ansible.builtin.include_tasks: run.yml
  vars:
    run_playbook: rotate_authority.yml

- name: Give both CAs to the clients
  ansible.builtin.import_tasks: credentials.yml

- name: Switch to the new CA
  ansible.builtin.include_tasks: run.yml
  vars:
    run_playbook: rotate_authority.yml
    run_vars: {configure_clients_know: true}

- name: Give the clients only the new CA
  ansible.builtin.import_tasks: credentials.yml
