---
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
  hosts: prometheus
  become: true
  gather_facts: false
  roles:
    - scrape
