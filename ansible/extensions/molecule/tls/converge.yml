---
- name: From plain text to TLS under load
  hosts: localhost
  gather_facts: false
  vars_files: [../inventory/group_vars/all.yml]
  vars:
    tls_load: >-
      {{ groups['dc1'] | map('extract', hostvars, 'ansible_host') | map('regex_replace', '$', ':PORT') | join(',') }}
  tasks:
    - name: Start eight writers that speak plain text, where the operator is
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

    - name: Begin with one node alone, which goes on to take plain text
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
      failed_when: tls_alone.rc != 0 or 'dc1b, dc1c may speak nothing else' not in tls_alone.stdout.split() | join(' ')

    - name: Take both
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=rocinante_tls=both
          - --extra-vars=rocinante_tls_directory={{ lab_directory }}/certificates
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Tell the writers to stop
      ansible.builtin.copy:
        content: ""
        dest: "{{ lab_directory }}/stop"
        mode: "0644"

    - name: Wait for their report
      ansible.builtin.async_status:
        jid: "{{ tls_writers.ansible_job_id }}"
      register: tls_done
      until: tls_done.finished
      retries: 60
      delay: 2
      failed_when: false

    - name: Take TLS alone, which restarts nobody
      ansible.builtin.command:
        argv:
          - ansible-playbook
          - --inventory=../inventory/one.yml
          - --extra-vars=rocinante_tls=true
          - --extra-vars=rocinante_tls_directory={{ lab_directory }}/certificates
          - ../../../site.yml
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: The same again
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

- name: To another authority under load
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
    - name: Keep the authority that there is, to try it later
      ansible.builtin.copy:
        src: "{{ lab_directory }}/certificates/authority.crt"
        dest: "{{ lab_directory }}/old.crt"
        mode: "0644"

    - name: Let the writers begin anew
      ansible.builtin.file:
        path: "{{ lab_directory }}/stop"
        state: absent

    - name: Start eight writers that speak TLS and read the file of authorities by themselves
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

    - name: A part of the nodes is refused
      ansible.builtin.command:
        argv: "{{ tls_rotate + ['--limit=dc1a'] }}"
        chdir: "{{ playbook_dir }}"
      register: tls_part
      changed_when: false
      failed_when: >-
        tls_part.rc == 0
        or 'dc1b, dc1c would be cut off' not in (tls_part.stdout + tls_part.stderr).split() | join(' ')

    - name: Have all believe both
      ansible.builtin.command:
        argv: "{{ tls_rotate }}"
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Go over to the new one
      ansible.builtin.command:
        argv: "{{ tls_rotate + ['--extra-vars=configure_clients_know=true'] }}"
        chdir: "{{ playbook_dir }}"
      changed_when: true

    - name: Tell the writers to stop
      ansible.builtin.copy:
        content: ""
        dest: "{{ lab_directory }}/stop"
        mode: "0644"

    - name: Wait for their report
      ansible.builtin.async_status:
        jid: "{{ tls_writers.ansible_job_id }}"
      register: tls_done
      until: tls_done.finished
      retries: 60
      delay: 2
      failed_when: false
