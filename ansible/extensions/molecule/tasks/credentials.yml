---
# Gets the login token and the CA as the summary of a run says, and writes the CA to lab_authority.
- name: Print the login token and the CA
  ansible.builtin.command:
    argv: [rocinante, secret, "{{ credentials_kind }}"]
  loop: [token, ca]
  loop_control:
    loop_var: credentials_kind
  become: true
  delegate_to: dc1a
  register: credentials_printed
  changed_when: false

- name: Save the CA
  ansible.builtin.copy:
    content: "{{ credentials_printed.results[1].stdout }}\n"
    dest: "{{ lab_authority }}"
    mode: "0644"
  delegate_to: localhost

- name: Record the login token
  ansible.builtin.set_fact:
    credentials_token: "{{ credentials_printed.results[0].stdout }}"
