---
- name: Find known variables with similar names
  ansible.builtin.command:
    argv:
      - "{{ ansible_playbook_python }}"
      - -c
      - |
        import difflib, json, sys
        known, unknown = map(json.loads, sys.argv[1:])
        print(json.dumps({name: close[0] for name in unknown if (close := difflib.get_close_matches(name, known, 1, 0.92))}))
      - "{{ (facts_known + facts_prefixed) | to_json }}"
      - "{{ facts_unknown | to_json }}"
  register: facts_similar
  changed_when: false
  check_mode: false
  delegate_to: localhost
  become: false
  vars:
    ansible_become: false # an inventory's variable would override the keyword

- name: Fail on misspelled variables
  ansible.builtin.assert:
    that:
      - facts_suggestions | length == 0
    fail_msg: >-
      Nothing was done. The inventory sets
      {% for name, meant in facts_suggestions.items() %}{{ name }} (did you mean {{ meant }}?){{ '' if loop.last else ', ' }}{% endfor %}
    quiet: true
  run_once: true
  vars:
    facts_suggestions: "{{ facts_similar.stdout | from_json }}"

# An inventory may define its own helper variables, such as a version used in the package name.
- name: List the variables that the collection does not read
  ansible.builtin.debug:
    msg: "The collection does not read {{ facts_unknown | join(', ') }}. Its variables are {{ facts_known | join(', ') }}"
