---
# The router drops the traffic between the datacenters. The control machine still reaches both.
- name: "Set the route between the datacenters: {{ datacenters_state }}"
  ansible.builtin.command:
    argv:
      - ip
      - -netns
      - rocl-{{ lab_name }}-router
      - rule
      - "{{ 'add' if datacenters_state == 'cut' else 'delete' }}"
      - from
      - "{{ item.0 }}"
      - to
      - "{{ item.1 }}"
      - blackhole
  changed_when: true
  loop:
    - [10.81.1.0/24, 10.81.2.0/24]
    - [10.81.2.0/24, 10.81.1.0/24]
