---
- name: Read the host's configuration
  ansible.builtin.slurp:
    src: "{{ backup_config }}"
  register: backup_config_read
  failed_when: false
  check_mode: false

- name: Measure the free space
  ansible.builtin.command:
    argv: [sh, -c, "{{ lookup('ansible.builtin.file', 'measure.sh') }}", measure, "{{ backup_data }}", "{{ backup_scratch }}"]
    expand_argument_vars: false
  register: backup_measured
  changed_when: false
  check_mode: false

# A restore temporarily stores the keys twice, and the old data is kept.
- name: Verify that there is enough free space
  ansible.builtin.fail:
    msg: >-
      {{ item.path }} has {{ item.free | int | human_readable }} free, and the restore needs {{ item.needed | int | human_readable }}.
      Free some space, for example by removing the before-* directories of earlier restores, or enlarge the disk
  when: item.free | int < item.needed | int
  loop:
    - path: "{{ backup_scratch }}"
      free: "{{ backup_space.scratch }}"
      needed: "{{ backup_size }}"
    - path: "{{ backup_data }}"
      free: "{{ backup_space.data }}"
      needed: "{{ backup_size | int * (3 if backup_space.shared else 2) + backup_host_cluster.storage.diskReserveBytes | default(536870912) | int }}"
  vars:
    backup_space: "{{ backup_measured.stdout | from_json }}"
    backup_size: "{{ backup_file_bytes if backup_header is defined else backup_space.state }}"
