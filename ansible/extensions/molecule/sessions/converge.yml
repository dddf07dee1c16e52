---
- name: Install the user's application and site
  hosts: app
  become: true
  gather_facts: false
  tasks:
    - name: Copy the application # noqa: no-relative-paths  (the scenarios share their files)
      ansible.builtin.copy:
        src: ../files/shop.py
        dest: /opt/shop.py
        mode: "0644"

    - name: Write its unit
      ansible.builtin.copy:
        content: "[Service]\nExecStart=/usr/bin/python3 /opt/shop.py\n"
        dest: /etc/systemd/system/shop.service
        mode: "0644"

    - name: Start the application
      ansible.builtin.import_tasks: ../tasks/restart_shop.yml

    - name: Write the site
      ansible.builtin.import_tasks: ../tasks/site.yml
      vars:
        site_routes: location / { proxy_pass http://$rocinante_shop; }

- name: Deploy the previous release
  hosts: localhost
  gather_facts: false
  tasks:
    - name: Deploy the node, the agents and the proxies' files
      ansible.builtin.include_tasks: ../tasks/run.yml
      vars:
        run_playbook: site.yml
        run_vars: {rocinante_affinity_listen: "127.0.0.1:8082"}
