---
- name: Configure the clients for TLS
  ansible.builtin.import_tasks: tls_clients.yml

# Set a fact, because a task variable has lower precedence than the fact that the role has set.
- name: Turn off the plaintext option
  ansible.builtin.set_fact:
    configure_tls_plain: false

- name: Write the configuration with plaintext disabled
  ansible.builtin.template:
    src: rocinante.yaml.j2
    dest: /etc/rocinante/rocinante.yaml
    owner: root
    group: root
    mode: "0644"
    validate: rocinante config check %s
  register: configure_written

- name: Reload the node
  ansible.builtin.import_tasks: reload.yml
