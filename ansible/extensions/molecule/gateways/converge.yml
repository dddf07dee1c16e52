---
- name: Configure the firewall
  hosts: gateways
  become: true
  gather_facts: false
  tasks:
    - name: Write rules that apply SNAT to client traffic and forward only tracked connections
      ansible.builtin.copy:
        content: |
          flush ruleset
          table inet gateway {
            chain input {
              type filter hook input priority 0; policy accept;
              ct state invalid drop
            }
            chain forward {
              type filter hook forward priority 0; policy drop;
              ct state established accept
              ip saddr 10.81.1.13 ip daddr 10.81.0.3 ct state new tcp flags & (syn | ack) == syn accept
            }
            chain sources {
              type nat hook postrouting priority 100;
              ip saddr 10.81.1.13 ip daddr 10.81.0.3 snat ip to 10.81.1.5
            }
          }
        dest: /etc/nftables.conf
        mode: "0644"

    - name: Enable and restart nftables
      ansible.builtin.systemd_service:
        name: nftables
        enabled: true
        state: restarted

- name: Deploy the gateways
  ansible.builtin.import_playbook: ../../../playbooks/gateways.yml
