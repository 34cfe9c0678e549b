- name: Look before
  ansible.builtin.import_tasks: look.yml

- name: Find the blank drives
  ansible.builtin.include_tasks: disks.yml
  when: drystone_all_blank_disks | bool

- name: Prepare the host for RDMA
  ansible.builtin.include_tasks: rdma.yml
  when: drystone_rdma | default(false, true) | bool

- name: Judge the inventory before anything is written
  ansible.builtin.include_tasks: judge.yml
  when: drystone_state.member and drystone_state.installed

- name: Give the node the token for its metrics
  ansible.builtin.include_tasks: secret.yml
  vars:
    drystone_secret_file: metrics.token
    drystone_secret_text: "{{ drystone_metrics_token }}"
  when: drystone_metrics_token | string | length > 0 and (drystone_state.member or not ansible_check_mode)

- name: Make the host a node
  ansible.builtin.include_tasks: "{{ 'preview.yml' if ansible_check_mode else 'enter.yml' }}"
  when: not drystone_state.member

- name: Bring the node in line with the inventory
  ansible.builtin.include_tasks: configure.yml
  when: drystone_state.member and drystone_state.installed

- name: Note that the cluster does not have what check mode has shown
  ansible.builtin.set_fact:
    drystone_is_previewed: true
  when: ansible_check_mode and (not drystone_state.member or (drystone_state.installed and (drystone_plan.stdout | from_json).prepares | length > 0))

- name: Give the node its disks behind SSDs
  ansible.builtin.include_tasks: fast.yml
  loop: "{{ drystone_fast | dict2items }}"
  loop_control:
    loop_var: drystone_ssd
  when: drystone_state.member or not ansible_check_mode

- name: Look after
  ansible.builtin.import_tasks: look.yml

- name: Say that the node is restarted
  ansible.builtin.debug:
    msg: drystone of {{ inventory_hostname }} is restarted
  changed_when: ansible_check_mode
  when: drystone_restarts | bool

- name: Wait for the cluster before a restart
  ansible.builtin.include_tasks: "{{ drystone_wait }}"
  loop: [clean.yml, may_stop.yml]
  loop_control:
    loop_var: drystone_wait
  when: drystone_restarts | bool and drystone_state.serves

# Not blocking: the node may need hosts that come after it. The systemd module would take two tasks, and a run that is cut off
# between them would leave the node stopped.
- name: Restart a node whose program, unit or settings have changed # noqa: command-instead-of-module
  ansible.builtin.shell: systemctl stop drystone; systemctl start --no-block drystone
  changed_when: true
  when: drystone_state.stale

- name: Start the node, now and at boot
  ansible.builtin.systemd:
    name: drystone
    enabled: true
    state: started
    no_block: true
  when: drystone_state.member

- name: Wait for a node that served before
  when: drystone_state.stale and drystone_state.serves
  block:
    - name: Wait until it serves again
      ansible.builtin.import_tasks: serves.yml
  rescue:
    - name: Give the node its former settings
      ansible.builtin.include_tasks: put_back.yml

- name: Wait for the cluster after a restart
  ansible.builtin.include_tasks: clean.yml
  when: drystone_state.stale and drystone_state.serves

# It may need hosts that come after it, but the play must not pass one that cannot start.
- name: Wait for a node that did not serve
  ansible.builtin.include_tasks: serves.yml
  vars:
    drystone_await_mode: alone
  when: drystone_state.member and not drystone_state.serves

- name: Say that a new node gets the file service
  ansible.builtin.debug:
    msg: drystone-serve of {{ inventory_hostname }} is started
  changed_when: true
  when: drystone_serve | bool and not drystone_state.member

- name: Serve file systems
  ansible.builtin.include_tasks: files.yml
  when: drystone_serve | bool and drystone_state.member
