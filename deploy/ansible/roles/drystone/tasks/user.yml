- name: Make the group
  ansible.builtin.group:
    name: drystone
    system: true

- name: Make the user
  ansible.builtin.user:
    name: drystone
    group: drystone
    system: true
    home: /var/lib/drystone
    create_home: false
    shell: /usr/sbin/nologin
