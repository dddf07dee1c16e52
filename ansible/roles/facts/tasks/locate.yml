---
- name: Find the local file
  ansible.builtin.set_fact:
    facts_located: "{{ facts_locate_places | select('file') | first | default('') }}"

- name: Verify that the local file exists
  ansible.builtin.fail:
    msg: "{{ facts_locate_variable }}: {{ facts_locate_path }} was not found. Tried: {{ facts_locate_places | join(', ') }}"
  when: facts_located | length == 0
