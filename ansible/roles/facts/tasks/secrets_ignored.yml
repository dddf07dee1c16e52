---
# For a cluster that has generated callers, in a run that has loaded no generated token.
- name: Verify that the inventory has not lost rocinante_secure
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} was not changed. Its cluster uses generated secrets, but the inventory lacks `rocinante_secure: true`.
      Restore that line. To use your own tokens instead, set rocinante_tokens and rocinante_tls
  when:
    - hostvars.values() | selectattr('rocinante_tokens', 'defined') | list | length == 0
    # The name is reserved only with rocinante_secure.
    - "'ansible-operator' not in hostvars.values() | map(attribute='rocinante_access', default=[]) | flatten | map(attribute='name')"
