---
- name: Migrate from plaintext to TLS under load
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  vars:
    tls_load: >-
      {{ groups['dc1'] | map('extract', hostvars, 'ansible_host') | map('regex_replace', '$', ':PORT') | join(',') }}
  tasks:
    - name: Start eight plaintext writers in the operator's network
      ansible.builtin.command:
        argv:
          - nsenter
          - --net=/run/netns/rocl-{{ lab_name }}-operator
          - "{{ lab_tool_python }}"
          - -m
          - tests.e2e.hosts.load
          - "{{ tls_load | replace('PORT', '7400') }}"
          - --rest
          - "{{ tls_load | replace('PORT', '7401') }}"
          - --stop-file
          - "{{ lab_directory }}/stop"
          - --report
          - "{{ lab_report }}"
        chdir: "{{ lab_source }}"
      async: 1500
      poll: 0
      register: tls_writers
      changed_when: true

    - name: Enable TLS on one node only, which keeps accepting plaintext
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --limit=dc1a
          - --extra-vars=rocinante_tls=true
          - --extra-vars=rocinante_tls_directory={{ lab_directory }}/certificates
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      register: tls_alone
      changed_when: true
      failed_when: tls_alone.rc != 0 or 'dc1b, dc1c may not use TLS yet' not in tls_alone.stdout.split() | join(' ')

    - name: Accept both TLS and plaintext on all nodes
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=rocinante_tls=both
          - --extra-vars=rocinante_tls_directory={{ lab_directory }}/certificates
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Stop the writers
      ansible.builtin.copy:
        content: ""
        dest: "{{ lab_directory }}/stop"
        mode: "0644"

    - name: Wait for the writers' report
      ansible.builtin.async_status:
        jid: "{{ tls_writers.ansible_job_id }}"
      register: tls_done
      until: tls_done.finished
      retries: 60
      delay: 2
      failed_when: false

    - name: Disable plaintext, which needs no restart
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=rocinante_tls=true
          - --extra-vars=rocinante_tls_directory={{ lab_directory }}/certificates
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Verify that a second run changes nothing
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=rocinante_tls=true
          - --extra-vars=rocinante_tls_directory={{ lab_directory }}/certificates
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      register: tls_again
      changed_when: true
      failed_when: tls_again.rc != 0 or tls_again.stdout is search('changed=[1-9]')

- name: Rotate the CA under load
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  vars:
    tls_load: >-
      {{ groups['dc1'] | map('extract', hostvars, 'ansible_host') | map('regex_replace', '$', ':PORT') | join(',') }}
    tls_rotate:
      - ansible-playbook
      - --inventory=../inventory/one.yml
      - --extra-vars=rocinante_tls=true
      - --extra-vars=rocinante_tls_directory={{ lab_directory }}/certificates
      - ../../../playbooks/rotate_authority.yml
  tasks:
    - name: Save the old CA certificate for the verification
      ansible.builtin.copy:
        src: "{{ lab_directory }}/certificates/authority.crt"
        dest: "{{ lab_directory }}/old.crt"
        mode: "0644"

    - name: Remove the writers' stop file
      ansible.builtin.file:
        path: "{{ lab_directory }}/stop"
        state: absent

    - name: Start eight TLS writers that reload the CA file automatically
      ansible.builtin.command:
        argv:
          - nsenter
          - --net=/run/netns/rocl-{{ lab_name }}-operator
          - "{{ lab_tool_python }}"
          - -m
          - tests.e2e.hosts.load
          - "{{ tls_load | replace('PORT', '7400') }}"
          - --rest
          - "{{ tls_load | replace('PORT', '7401') }}"
          - --stop-file
          - "{{ lab_directory }}/stop"
          - --report
          - "{{ lab_directory }}/authority.json"
        chdir: "{{ lab_source }}"
      environment:
        ROCINANTE_CACERT: "{{ lab_directory }}/certificates/authority.crt"
      async: 1500
      poll: 0
      register: tls_writers
      changed_when: true

    - name: Verify that a rotation on a subset of the nodes is rejected
      ansible.builtin.command:
        argv: "{{ tls_rotate + ['--limit=dc1a'] }}"
        chdir: "{{ playbook_dir }}"
      register: tls_part
      changed_when: false
      failed_when: >-
        tls_part.rc == 0
        or 'dc1b, dc1c would be disconnected' not in (tls_part.stdout + tls_part.stderr).split() | join(' ')

    - name: Make all nodes trust both CAs
      ansible.builtin.command:
        argv: "{{ tls_rotate }}"
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Switch to the new CA
      ansible.builtin.command:
        argv: "{{ tls_rotate + ['--extra-vars=configure_clients_know=true'] }}"
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Stop the writers
      ansible.builtin.copy:
        content: ""
        dest: "{{ lab_directory }}/stop"
        mode: "0644"

    - name: Wait for the writers' report
      ansible.builtin.async_status:
        jid: "{{ tls_writers.ansible_job_id }}"
      register: tls_done
      until: tls_done.finished
      retries: 60
      delay: 2
      failed_when: false
