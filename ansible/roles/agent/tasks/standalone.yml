---
- name: Load the generated secrets in a play that uses the roles without the playbooks
  ansible.builtin.include_role:
    name: facts
    tasks_from: secrets
  when: facts_summary is undefined and facts_callers is undefined and facts_is_secure
  run_once: true

- name: Inspect the host
  ansible.builtin.import_tasks: inspect.yml

- name: Install the package and the files that all agents share
  ansible.builtin.import_tasks: prepare.yml

- name: Verify the version
  ansible.builtin.import_tasks: check_version.yml
