---
- name: Check the inventory
  ansible.builtin.import_playbook: inventory.yml

# site.yml has collected them already, and leaves a group without the prefix alone.
- name: Collect the nodes of the inventory
  hosts: "{{ '!all' if scrape_only_prefixed | default(false) else 'rocinante' }}"
  gather_facts: false
  any_errors_fatal: true
  roles:
    - role: facts
      vars:
        # A node that is down must be scraped too.
        facts_compare: false

- name: Write the scrape configuration
  hosts: "{{ 'rocinante_prometheus' if 'rocinante_prometheus' in groups else '!all' if scrape_only_prefixed | default(false) else 'prometheus' }}"
  become: true
  gather_facts: false
  roles:
    - scrape
