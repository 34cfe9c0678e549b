- name: Install the file service's unit
  ansible.builtin.copy:
    src: "{{ role_path }}/../../../systemd/drystone-serve.service"
    dest: /etc/systemd/system/drystone-serve.service
    owner: root
    group: root
    mode: "0644"
  when: drystone_package | length == 0

- name: Write its settings
  ansible.builtin.template:
    src: serve.env.j2
    dest: /etc/drystone/serve.env
    owner: root
    group: root
    mode: "0644"

- name: Look at the file service
  ansible.builtin.import_tasks: look.yml

# Not blocking: the cluster may need hosts that come after this one. In check mode the unit may not be there yet.
- name: Start it, now and at boot, or restart it if its program, unit or settings have changed
  ansible.builtin.systemd:
    name: drystone-serve
    enabled: true
    state: "{{ 'restarted' if drystone_state.serve_stale else 'started' }}"
    daemon_reload: true
    no_block: true
  when: not ansible_check_mode
