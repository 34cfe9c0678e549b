- name: Look at the host
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_look_script }}"]
  register: drystone_looked
  changed_when: false
  check_mode: false
