- name: Wait until the node serves
  ansible.builtin.command: systemctl show --property ActiveState,StatusText drystone
  delegate_to: "{{ item }}"
  loop: "{{ drystone_awaited | default([inventory_hostname]) }}"
  register: drystone_now
  until: drystone_now.stdout_lines | sort | join(' ') is match('ActiveState=active StatusText=serving')
  retries: "{{ drystone_wait_seconds }}"
  delay: 1
  changed_when: false
  when: not ansible_check_mode
