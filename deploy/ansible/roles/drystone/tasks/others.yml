# All of the group are asked, whatever --limit says: a host that was reinstalled must not found a second cluster.
- name: Look for the cluster on the other hosts
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_look_script }}"]
  delegate_to: "{{ item }}"
  loop: "{{ groups['drystone'] | reject('eq', inventory_hostname) | list }}"
  register: drystone_others
  ignore_unreachable: true
  changed_when: false
  check_mode: false

- name: Pair each host that has answered with its state
  vars:
    drystone_answered: "{{ drystone_others.results | selectattr('stdout', 'defined') | list }}"
  ansible.builtin.set_fact:
    drystone_answers: >-
      {{ drystone_answered | map(attribute='item') | zip(drystone_answered | map(attribute='stdout') | map('from_json'))
      | map('list') | list }}

- name: Sum their answers up
  ansible.builtin.set_fact:
    drystone_members: "{{ drystone_answers | selectattr('1.member') | map(attribute='1.addresses') | list }}"
    drystone_keepers: >-
      {{ drystone_answers | selectattr('1.member') | selectattr('1.secret') | sort(attribute='1.serves', reverse=true) | list }}
    drystone_silent: "{{ drystone_others.results | rejectattr('stdout', 'defined') | map(attribute='item') | list }}"
