---
- name: Gather host facts
  ansible.builtin.setup:
    gather_subset: "{{ preflight_facts }}"

- name: Verify that the operating system and the architecture are supported
  ansible.builtin.fail:
    msg: "{{ preflight_platform_problems | select | join('. ') }}"
  when: preflight_platform_problems | select | list | length > 0

- name: Record that the platform was checked
  ansible.builtin.set_fact:
    preflight_platform_checked: true
