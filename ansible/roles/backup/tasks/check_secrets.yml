---
- name: Read the secrets of the node
  rocinante.cluster.node_secrets: {}
  register: backup_node_secrets
  no_log: true

- name: Compare them with those of the backup
  ansible.builtin.set_fact:
    backup_comparison: >-
      {{ lookup('rocinante.cluster.backup_secrets', backup_path, facts_cluster, node_files=backup_node_secrets.files)
         | dict2items | rejectattr('key', 'eq', 'files') | items2dict }}
    backup_needs_secrets: "{{ backup_secrets != 'host' and backup_file_cluster | string == facts_cluster | string }}"
  no_log: true

- name: Refuse a damaged archive of secrets
  ansible.builtin.fail:
    msg: >-
      Nothing was changed. {{ backup_file }}.secrets.tar {{ backup_comparison.problem }}. Use another copy, or give the password of
      its vault. To keep the nodes' secret and callers without a comparison, add -e backup_secrets=host
  when: backup_needs_secrets and backup_comparison.exists and backup_comparison.problem | length > 0

- name: Report a missing archive of secrets
  ansible.builtin.debug:
    msg: >-
      {{ backup_file }}.secrets.tar is missing, so it is unknown whether the nodes have the secret and the callers of the saved
      cluster. If they have others, no existing token will work
  when: backup_needs_secrets and not backup_comparison.exists

- name: Refuse a restore that locks the callers out
  ansible.builtin.fail:
    msg: >-
      Nothing was changed. The nodes have another secret than the saved cluster, whose agents, clients and links would be
      locked out. After the loss of all hosts, run uninstall.yml for the new nodes, then site.yml with
      -e backup_file={{ backup_file }}, and then this playbook. If you have replaced the secret on purpose, add -e backup_secrets=host
  when: backup_needs_secrets and backup_comparison.locks_out
