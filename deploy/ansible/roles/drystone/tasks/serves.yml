# This only reads two properties of the unit; the systemd module is for changing it.
- name: Wait until the node serves # noqa: command-instead-of-module
  ansible.builtin.command: systemctl show --property ActiveState,StatusText drystone
  delegate_to: "{{ item }}"
  loop: "{{ drystone_awaited | default([inventory_hostname]) }}"
  register: drystone_now
  until: drystone_now.stdout_lines | sort | join(' ') is match('ActiveState=active StatusText=serving')
  retries: "{{ drystone_wait_seconds }}"
  delay: 1
  changed_when: false
  when: not ansible_check_mode
