# Check mode on a new host, which has no program to ask.
- name: Look at the disks
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_contents_script }}", contents, "{{ item }}"]
  loop: "{{ drystone_disks + drystone_fast | list + drystone_fast.values() | flatten }}"
  register: drystone_contents
  changed_when: false
  check_mode: false

- name: Say which disks the new node would take
  ansible.builtin.debug:
    msg: >-
      {{ item.item }} {% if not item.stdout %}is blank and would be prepared{% else %}holds {{ item.stdout }} and
      would be {{ 'erased' if drystone_wipe_disks | bool else 'refused' }}{% endif %}{% if 'node' in item.stdout %},
      unless it was prepared for this very node{% endif %}
  loop: "{{ drystone_contents.results }}"
  loop_control:
    label: "{{ item.item }}"
  changed_when: true
