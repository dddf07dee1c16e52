---
# An election takes seconds. `until` cannot wait for it, because it repeats a task for each host separately.
- name: Verify that exactly one host holds each virtual address
  ansible.builtin.fail:
    msg: "{{ agent_holder_problems | join('. ') }}"
  when: agent_holder_attempts | default(0) | int >= 6

- name: Count the attempt
  ansible.builtin.set_fact:
    agent_holder_attempts: "{{ agent_holder_attempts | default(0) | int + 1 }}"

- name: Wait for the election
  ansible.builtin.wait_for:
    timeout: 2

- name: Count the holders again
  ansible.builtin.include_tasks: holders.yml
