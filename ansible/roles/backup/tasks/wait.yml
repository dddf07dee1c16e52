---
- name: Wait for the restored datacenter
  any_errors_fatal: true
  block:
    - name: Wait until the datacenter is healthy
      ansible.builtin.import_role:
        name: gate
  rescue:
    - name: Recover the datacenter
      ansible.builtin.include_tasks: recover.yml

    - name: Report the failure and the state of the datacenter
      ansible.builtin.fail:
        msg: "{{ backup_report }}"
      run_once: true
