- name: Give the reason alone
  vars:
    # With --json the program repeats its error in a line of JSON.
    drystone_reason: >-
      {{ (ansible_failed_result.stderr | default(ansible_failed_result.msg, true) | string).splitlines() | reject('match', '{"error"') | join(' ') }}
  ansible.builtin.fail:
    msg: >-
      {{ drystone_reason }}{{ ' (For a host that is not a node, the role has -e drystone_wipe_disks=true.)' if '--overwrite' in drystone_reason else '' }}
