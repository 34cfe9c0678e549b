# Check mode on a new host, which has no program to ask.
- name: Look at the disks
  ansible.builtin.command:
    argv: [wipefs, --no-act, --noheadings, --output, TYPE, "{{ item }}"]
  loop: "{{ drystone_disks + drystone_fast | list + drystone_fast.values() | flatten }}"
  register: drystone_signatures
  changed_when: false
  check_mode: false

- name: Say which disks the new node would take
  ansible.builtin.debug:
    msg: >-
      {{ item.item }}{% if item.stdout %} holds {{ item.stdout_lines | unique | join(', ') }} and{% endif %}
      would be {{ 'erased' if drystone_wipe_disks | bool else 'refused' if item.stdout else 'prepared, if it is blank' }}
  loop: "{{ drystone_signatures.results }}"
  loop_control:
    label: "{{ item.item }}"
  changed_when: true
