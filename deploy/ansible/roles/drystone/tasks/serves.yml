- name: Wait until the node serves
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_await_script }}", await, "{{ drystone_wait_seconds | int | string }}", "{{ drystone_await_mode | default('') }}"]
  delegate_to: "{{ item }}"
  loop: "{{ drystone_awaited | default([inventory_hostname]) }}"
  register: drystone_now
  changed_when: false
  when: not ansible_check_mode
