---
- name: Gather host facts
  ansible.builtin.setup:
    gather_subset: "{{ preflight_facts }}"

- name: Verify that the operating system is supported
  ansible.builtin.assert:
    that:
      - ansible_facts.distribution ~ ' ' ~ ansible_facts.distribution_major_version in preflight_supported
      - ansible_facts.service_mgr == 'systemd'
    fail_msg: >-
      {{ ansible_facts.distribution }} {{ ansible_facts.distribution_version }} with {{ ansible_facts.service_mgr }}:
      the supported systems are {{ preflight_supported | join(', ') }}, with systemd
    quiet: true

- name: Verify that the architecture is supported
  ansible.builtin.assert:
    that:
      - ansible_facts.architecture in preflight_architectures
    fail_msg: >-
      {{ inventory_hostname }} has the architecture {{ ansible_facts.architecture }}, but the package supports only
      {{ preflight_architectures | join(', ') }}. Install the wheel there instead
    quiet: true

- name: Record that the platform was checked
  ansible.builtin.set_fact:
    preflight_platform_checked: true
