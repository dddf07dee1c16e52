---
# The user's own nginx site. It needs generated files that may not exist yet, so nginx is not reloaded.
- name: Write the site
  ansible.builtin.copy:
    content: |
      server {
          listen 80;
          server_name shop.example.com;
          proxy_http_version 1.1;
          proxy_set_header Host $http_host;
          proxy_set_header Upgrade $http_upgrade;
          proxy_set_header Connection $rocinante_connection;
          proxy_set_header X-Forwarded-For $remote_addr;
          {{ site_routes }}
      }
    dest: /etc/nginx/conf.d/shop.conf
    mode: "0644"
