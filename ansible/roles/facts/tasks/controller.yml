---
# Uses no plugin of the collection, because an older Python cannot load them.
- name: Verify that the control machine's Python and Ansible are supported
  ansible.builtin.fail:
    msg: >-
      Nothing was done. The collection needs Python 3.15 and ansible-core 2.22 or later on the control machine, but this is
      Python {{ facts_python }} with ansible-core {{ ansible_version.full }}. Install them:
      python3.15 -m venv ~/ansible && ~/ansible/bin/pip install ansible-core && . ~/ansible/bin/activate
  when: facts_python.split('.')[:2] | map('int') | list < [3, 15] or (ansible_version.major, ansible_version.minor) < (2, 22)
  run_once: true
  vars:
    facts_python: "{{ lookup('ansible.builtin.pipe', ansible_playbook_python | quote ~ ' --version').split() | last }}"
