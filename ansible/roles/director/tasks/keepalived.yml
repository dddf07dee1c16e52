---
- name: Gather network facts for director_interface
  ansible.builtin.setup:
    gather_subset: ["!all", "!min", network]

- name: Validate keepalived's configuration in check mode
  ansible.builtin.include_role:
    name: facts
    tasks_from: valid
  vars:
    facts_valid_command: [keepalived, --config-test, --use-file]
    facts_valid_text: "{{ lookup('ansible.builtin.template', 'keepalived.conf.j2') }}"
  when: ansible_check_mode

- name: Write keepalived's configuration
  ansible.builtin.template:
    src: keepalived.conf.j2
    dest: /etc/keepalived/keepalived.conf
    owner: root
    group: root
    mode: "0644"
    validate: keepalived --config-test --use-file=%s
  register: director_keepalived

- name: Enable and start keepalived
  ansible.builtin.systemd_service:
    name: keepalived
    enabled: true
    state: "{{ 'reloaded' if director_keepalived is changed else 'started' }}"
  when: not ansible_check_mode
