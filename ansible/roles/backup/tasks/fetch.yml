---
# Under `become`, `fetch` holds the whole file in memory several times. So the login user fetches it, which streams.
- name: Find a directory that the login user can enter
  ansible.builtin.command:
    argv:
      - sh
      - -c
      - id -u && if [ -x "$1" ]; then mktemp -u -p "$1" .fetch.XXXXXXXXXX; else mktemp -u -p /var/tmp rocinante-fetch.XXXXXXXXXX; fi
      - find
      - "{{ backup_source | dirname }}"
  register: backup_login
  changed_when: false
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword

- name: Fetch the file
  vars:
    backup_shared: "{{ backup_login.stdout_lines[1] }}"
  block:
    - name: Make the file accessible to the login user only
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - |
            set -e
            umask 077
            mkdir "$2"
            ln "$1" "$2/backup.snap" 2>/dev/null || cp "$1" "$2/backup.snap"
            chmod 0600 "$2/backup.snap"
            chown "$3" "$2/backup.snap" "$2"
          - share
          - "{{ backup_source }}"
          - "{{ backup_shared }}"
          - "{{ backup_login.stdout_lines[0] }}"
      changed_when: true

    # The file contains all keys and the password hashes. `fetch` keeps the mode of an existing file.
    - name: Create a private temporary file on the control machine
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - umask 077 && mkdir -p "$(dirname "$1")" && rm -f "$1" && touch "$1"
          - make
          - "{{ backup_target }}.part"
      changed_when: true
      delegate_to: localhost
      become: false
      vars:
        ansible_become: false # an inventory's variable would override the keyword

    - name: Download the backup
      ansible.builtin.fetch:
        src: "{{ backup_shared }}/backup.snap"
        dest: "{{ backup_target }}.part"
        flat: true
        validate_checksum: true
      become: false
      vars:
        ansible_become: false

    - name: Rename the complete file into place
      ansible.builtin.command:
        argv: [mv, "{{ backup_target }}.part", "{{ backup_target }}"]
      changed_when: true
      delegate_to: localhost
      become: false
      vars:
        ansible_become: false # an inventory's variable would override the keyword
  always:
    - name: Remove a partial file
      ansible.builtin.file:
        path: "{{ backup_target }}.part"
        state: absent
      delegate_to: localhost
      become: false
      vars:
        ansible_become: false # an inventory's variable would override the keyword

    - name: Remove the login user's copy
      ansible.builtin.file:
        path: "{{ backup_shared }}"
        state: absent
