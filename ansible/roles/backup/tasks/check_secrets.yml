---
- name: Read the secrets of the node
  rocinante.cluster.node_secrets: {}
  register: backup_node_secrets
  no_log: true

- name: Compare them with those of the backup
  ansible.builtin.set_fact:
    backup_locks_out: >-
      {{ lookup('rocinante.cluster.backup_secrets', backup_path, facts_cluster, node_files=backup_node_secrets.files).locks_out }}
  no_log: true

- name: Refuse a restore that locks the callers out
  ansible.builtin.fail:
    msg: >-
      Nothing was changed. The nodes have another secret than the saved cluster, whose agents, clients and links would be
      locked out. After the loss of all hosts, run uninstall.yml for the new nodes, then site.yml with
      -e backup_file={{ backup_file }}, and then this playbook. If you have replaced the secret on purpose, add -e backup_secrets=host
  when: backup_locks_out and backup_secrets != 'host' and backup_file_cluster | string == facts_cluster | string
