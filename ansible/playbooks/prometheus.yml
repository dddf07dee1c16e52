---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml
  vars:
    summary_groups: []

- name: Collect the nodes of the inventory
  hosts: rocinante
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: facts
      vars:
        # A node that is down must be scraped too.
        facts_compare: false

- name: Write the scrape configuration
  hosts: "{{ 'rocinante_prometheus' if 'rocinante_prometheus' in groups else 'prometheus' }}"
  become: true
  gather_facts: false
  roles:
    - scrape
