- name: Note when the wait ends
  ansible.builtin.set_fact:
    drystone_deadline: "{{ now().timestamp() + drystone_wait_seconds | int }}"
