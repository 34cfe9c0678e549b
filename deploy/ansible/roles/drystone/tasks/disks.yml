# Finds the drives that drystone_all_blank_disks takes.
- name: List the drives that the inventory does not name
  ansible.builtin.command:
    argv: "{{ ['sh', '-c', drystone_drives_script, 'drives'] + drystone_disks + drystone_fast_disks }}"
  register: drystone_drives
  changed_when: false
  check_mode: false

- name: See what they hold
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_contents_script }}", contents, "{{ item }}"]
  loop: "{{ drystone_drives.stdout_lines }}"
  register: drystone_held
  # A drive that cannot be read is not blank.
  failed_when: false
  changed_when: false
  check_mode: false

# A reinstalled host also needs the drives that it has had. The program refuses those of any other node.
- name: Take the blank ones
  ansible.builtin.set_fact:
    drystone_found_disks: >-
      {{ drystone_held.results | selectattr('rc', 'eq', 0)
      | selectattr('stdout', 'match', '$' if drystone_state.member else '$|data of node') | map(attribute='item') | list }}
