---
- name: Verify anonymous access
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write without a token
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: ""
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc != 0

- name: Enable token authentication
  hosts: localhost
  gather_facts: false
  vars:
    rotate_first: first-0123456789abcdef
  tasks:
    - name: Verify that a malformed token is rejected
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - '--extra-vars={"rocinante_tokens": ["short"]}'
          - ../../../playbooks/rotate_secrets.yml
        chdir: "{{ playbook_dir }}"
      register: rotate_done
      changed_when: true
      failed_when: rotate_done.rc == 0 or rotate_first in rotate_done.stdout + rotate_done.stderr

    - name: Rotate from anonymous access to the first token
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - '--extra-vars={"rocinante_tokens": ["first-0123456789abcdef"]}'
          - ../../../playbooks/rotate_secrets.yml
        chdir: "{{ playbook_dir }}"
      register: rotate_done
      changed_when: true
      failed_when: rotate_done.rc != 0 or rotate_first in rotate_done.stdout + rotate_done.stderr

- name: Verify that the first token is required
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write with the first token
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: "first-0123456789abcdef"
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc != 0

    - name: Verify that a write without a token is rejected
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: ""
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc == 0 or 'token' not in rotate_put.stderr

- name: Rotate the token
  hosts: localhost
  gather_facts: false
  vars:
    rotate_first: first-0123456789abcdef
  tasks:
    - name: Rotate from the first token to the second
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - '--extra-vars={"rocinante_tokens": ["second-0123456789abcdef"]}'
          - ../../../playbooks/rotate_secrets.yml
        chdir: "{{ playbook_dir }}"
      register: rotate_done
      changed_when: true
      failed_when: rotate_done.rc != 0 or rotate_first in rotate_done.stdout + rotate_done.stderr

- name: Verify that the second token is required
  hosts: dc1a
  become: true
  gather_facts: false
  tasks:
    - name: Write with the second token
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: "second-0123456789abcdef"
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc != 0

    - name: Verify that the first token is rejected
      ansible.builtin.command:
        argv: [rocinante, kv, put, rotate, "1", --cluster, "10.81.1.11:7400"]
      environment:
        ROCINANTE_TOKEN: "first-0123456789abcdef"
      register: rotate_put
      changed_when: true
      failed_when: rotate_put.rc == 0 or 'token' not in rotate_put.stderr

- name: Repeat the rotation
  hosts: localhost
  gather_facts: false
  vars:
    rotate_first: first-0123456789abcdef
  tasks:
    - name: Run the rotation with the same token
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - '--extra-vars={"rocinante_tokens": ["second-0123456789abcdef"]}'
          - ../../../playbooks/rotate_secrets.yml
        chdir: "{{ playbook_dir }}"
      register: rotate_done
      changed_when: true
      failed_when: rotate_done.rc != 0 or rotate_first in rotate_done.stdout + rotate_done.stderr
