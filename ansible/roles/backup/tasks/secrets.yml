---
# For site.yml, after the loss of all hosts. The configure role then finds these files, and generates no others.
- name: Read the secrets of the backup
  ansible.builtin.set_fact:
    backup_archive: "{{ lookup('rocinante.cluster.backup_secrets', backup_archive_of, facts_cluster) }}"
  vars:
    backup_archive_of: "{{ backup_file if backup_file is abs else lookup('ansible.builtin.env', 'PWD') ~ '/' ~ backup_file }}"
  no_log: true

- name: Verify that the backup has them
  ansible.builtin.fail:
    msg: >-
      No node was configured. {{ backup_file }}.secrets.tar {{ backup_archive.problem }}. Without it, omit backup_file, and give every
      caller a new token
  when: backup_archive.problem | length > 0

- name: Report that revoked tokens return
  ansible.builtin.debug:
    msg: >-
      The nodes get the CA and the generated tokens of {{ backup_file }}. If you have rotated them since that backup, the old ones
      become valid again: run rotate_secrets.yml after the restore. The other callers are those of rocinante_access
  run_once: true

- name: Install them
  rocinante.cluster.node_secrets:
    files: "{{ backup_archive.files }}"
  no_log: true
