# All of the group are asked, whatever --limit says: a new node does not start beside a single one that is too old.
- name: Ask which release each node runs
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_release_script }}"]
  delegate_to: "{{ item }}"
  loop: "{{ groups['drystone'] }}"
  register: drystone_releases
  ignore_unreachable: true
  changed_when: false
  check_mode: false

- name: Refuse to upgrade a cluster node by node if its release is too old for that
  vars:
    drystone_too_old: >-
      {{ drystone_releases.results | selectattr('stdout', 'defined') | selectattr('stdout')
      | selectattr('stdout', 'version', drystone_oldest_release, '<') | map(attribute='item') | list }}
  ansible.builtin.fail:
    msg: >-
      The nodes on {{ drystone_too_old | join(', ') }} run a release older than {{ drystone_oldest_release }}, so nothing was changed.
      Stop all clients and services, run `systemctl stop drystone` on every host, and run the play again.
      Or first upgrade every node to {{ drystone_oldest_release }}, with the role of that release.
  when: drystone_too_old | length > 0
