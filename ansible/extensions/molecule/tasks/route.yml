---
- name: "Wait until the router sends the clients to {{ route_hops | join(' and ') }}"
  ansible.builtin.command:
    cmd: ip -netns rocl-{{ lab_name }}-router route show {{ lab_service }}
  register: route_shown
  until: route_shown.stdout | regex_findall('via ([0-9.]+)') | sort == route_hops
  retries: 60
  delay: 1
  changed_when: false
