- name: Ask the cluster for its problems
  ansible.builtin.command: "{{ drystone_cli }} status"
  register: drystone_problems
  failed_when: false
  changed_when: false
  when: drystone_state.serves and not ansible_check_mode

- name: Note those of this host's service
  ansible.builtin.set_fact:
    drystone_part_failures: >-
      {{ (drystone_problems.stdout | default('{}', true) | from_json).problem_list | default([])
      | selectattr('kind', 'eq', 'service_part_failed') | selectattr('subject.name', 'eq', drystone_host | string)
      | map(attribute='sentence') | list }}
