---
# Turns rocinante_secure into the variables that an inventory would otherwise set, also for the hosts outside --limit.
- name: Read or write the generated tokens on the control machine
  rocinante.cluster.secrets:
    step: "{{ facts_secrets_step | default('load') }}"
    is_rotation: "{{ facts_rotates | default(false) }}"
    are_lost: "{{ rocinante_secrets_lost | default(false) }}"
  register: facts_secrets_loaded
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword
  run_once: true
  no_log: true

- name: Generate the missing tokens, or stop the run
  ansible.builtin.include_tasks: secrets_missing.yml
  when: facts_secrets_loaded.hosts is undefined
  run_once: true

- name: Give each host its tokens # noqa: var-naming[no-role-prefix]  (they stand for inventory variables)
  ansible.builtin.set_fact:
    rocinante_tls: "{{ facts_own.tls | default(omit) }}"
    rocinante_tokens: "{{ facts_own.tokens | default(omit) }}"
    rocinante_agent_token: "{{ facts_own.agent_token | default(omit) }}"
    scrape_token: "{{ facts_own.scrape_token | default(omit) }}"
    facts_callers: "{{ facts_own.callers | default(omit) }}"
    facts_caller: "{{ facts_own.caller | default(omit) }}"
    facts_secrets_directory: "{{ facts_secrets.directory }}"
    facts_scrapes: "{{ facts_own.scrapes | default(omit) }}"
  vars:
    facts_own: "{{ facts_secrets.hosts[facts_secured_host] }}"
  loop: "{{ facts_secrets.hosts | list }}"
  loop_control:
    loop_var: facts_secured_host
  delegate_to: "{{ facts_secured_host }}"
  delegate_facts: true
  run_once: true
  no_log: true
