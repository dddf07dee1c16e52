---
- name: "Copy the next package to {{ apt_host }}"
  ansible.builtin.copy:
    src: "{{ lab_packages }}/rocinante_next.deb"
    dest: /var/tmp/rocinante.deb
    mode: "0644"
  delegate_to: "{{ apt_host }}"

- name: Run apt upgrade # noqa: command-instead-of-module  (as an operator does)
  ansible.builtin.command:
    cmd: apt-get upgrade --yes /var/tmp/rocinante.deb
  become: true
  delegate_to: "{{ apt_host }}"
  register: apt_upgraded
  changed_when: true
  failed_when: apt_upgraded.rc != 0 or '1 upgraded' not in apt_upgraded.stdout
