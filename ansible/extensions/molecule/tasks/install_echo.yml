---
- name: Copy the application # noqa: no-relative-paths  (the scenarios share their files)
  ansible.builtin.copy:
    src: ../files/echo.py
    dest: /opt/echo.py
    mode: "0644"

- name: Write its unit
  ansible.builtin.copy:
    content: "[Service]\nExecStart=/usr/bin/python3 /opt/echo.py {{ echo_port | default(7000) }}\n"
    dest: /etc/systemd/system/echo.service
    mode: "0644"

- name: Start the application
  ansible.builtin.import_tasks: restart_echo.yml
