---
- name: Check the control machine
  ansible.builtin.import_tasks: controller.yml

- name: Verify that the example inventory has been edited
  ansible.builtin.fail:
    msg: >-
      Nothing was done. {{ facts_example_hosts | join(', ') }} still have the addresses of the example inventory. Pass your
      inventory with -i, or enter your own addresses in {{ hostvars[facts_example_hosts[0]].inventory_file }}
  when: facts_example_hosts | length > 0
  run_once: true

- name: Report the groups without a prefix
  ansible.builtin.debug:
    msg: >-
      NOTICE: The hosts of the groups {{ facts_agent_groups | join(', ') }} are treated as hosts of Rocinante's agents. If they
      are, rename the groups to {{ facts_agent_groups | map('regex_replace', '^', 'rocinante_') | join(', ') }}. If they are not,
      add `rocinante_{{ facts_agent_groups[0] }}: {}` to the inventory; groups without the prefix are then ignored.
  when: facts_agent_groups | length > 0 and not facts_group_prefix
  run_once: true

# The playbooks that deploy agents name their roles. The others, such as backup.yml, must not depend on these settings.
- name: Check the services and the tokens of the agents
  ansible.builtin.include_role:
    name: preflight
    tasks_from: agents
  when: preflight_agent_problems | length > 0
  run_once: true
  vars:
    preflight_agent_problems: "{{ query('rocinante.cluster.agent_problems', *facts_agent_roles | default([])) }}"
