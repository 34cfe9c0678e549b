- name: Make /etc/drystone
  ansible.builtin.file:
    path: /etc/drystone
    state: directory
    owner: drystone
    group: drystone
    mode: u+rwx

# Not for the group: QEMU is in it.
- name: Write {{ drystone_secret_file }}
  ansible.builtin.copy:
    content: "{{ drystone_secret_text }}\n"
    dest: /etc/drystone/{{ drystone_secret_file }}
    owner: drystone
    group: drystone
    mode: "0600"
  no_log: true
  diff: false
  register: drystone_secret_written

- name: Note that it is new
  ansible.builtin.set_fact:
    drystone_written_secrets: "{{ drystone_written_secrets | default([]) + [drystone_secret_file] }}"
  when: drystone_secret_written is changed # noqa: no-handler
