---
- name: Deploy the cluster, and keep only a daily backup
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Deploy the nodes and the agent
      ansible.builtin.include_tasks: ../tasks/run.yml
      loop: [site.yml, rate_limits.yml]
      loop_control:
        loop_var: run_playbook

    - name: Write a key and take a backup
      ansible.builtin.shell:
        cmd: |
          set -e
          rocinante kv put kept 1 >&2
          rm /var/backups/rocinante/*.snap*
          systemctl start rocinante-backup.service
          stat --format='%a %n' /var/backups/rocinante/*.snap*
      become: true
      delegate_to: dc1a
      register: rebuild_files
      changed_when: true
      failed_when: rebuild_files.rc != 0 or rebuild_files.stdout_lines | map('split') | map('first') | list != ['600', '600']

    - name: Copy the backup off the host
      ansible.builtin.fetch:
        src: "{{ item.split() | last }}"
        dest: "{{ lab_directory }}/daily{{ item | regex_search('[.]snap.*') }}"
        flat: true
      become: true
      delegate_to: dc1a
      loop: "{{ rebuild_files.stdout_lines }}"

    - name: Verify that backup.yml saves the secrets too
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: backup.yml
        run_prints: [.snap.secrets.tar]
        run_omits: [roc_, PRIVATE KEY]

    - name: Verify that only the owner can read them
      ansible.builtin.find:
        paths: "{{ lab_directory }}/backups"
      register: rebuild_found
      failed_when: rebuild_found.files | map(attribute='mode') | list != ['0600', '0600']
