- name: Check the inventory
  ansible.builtin.import_tasks: inventory.yml

# A failure of the first batch of hosts ends the play, so later batches need not ask again.
- name: Check the releases that run
  ansible.builtin.import_tasks: releases.yml
  when: ansible_play_hosts[0] in ansible_play_batch
  tags: [doctor]

- name: Install
  ansible.builtin.import_tasks: install.yml
  tags: [doctor]

- name: Examine the host, with --tags doctor
  tags: [never, doctor]
  when: "'doctor' in ansible_run_tags and not ansible_check_mode"
  block:
    - name: Run drystone doctor
      ansible.builtin.command: drystone doctor
      register: drystone_doctor
      changed_when: false
    - name: Show its findings
      ansible.builtin.debug:
        var: drystone_doctor.stdout_lines

# Also in a play without `serial`: one host founds the cluster, and one restarts at a time.
- name: Set the nodes up, one after the other
  ansible.builtin.include_tasks: node.yml
  loop: "{{ ansible_play_batch }}"
  loop_control:
    loop_var: drystone_turn
  when: drystone_turn == inventory_hostname

- name: Find another node to ask, in check mode
  ansible.builtin.include_tasks: stand_in.yml
  when: inventory_hostname == ansible_play_hosts[-1] and ansible_check_mode and not drystone_state.serves

- name: Finish, after the last host
  ansible.builtin.include_tasks: cluster.yml
  when: inventory_hostname == ansible_play_hosts[-1] and drystone_can_ask | bool

- name: Say what cannot be previewed without a node that serves
  ansible.builtin.debug:
    msg: >-
      No node serves, so the cluster was not asked. The run brings labels, voters and these pools in line with the inventory:
      {{ drystone_pools | map(attribute='name') | join(', ') or 'none' }}.
  when: inventory_hostname == ansible_play_hosts[-1] and not drystone_can_ask | bool

- name: Close the cluster and hand out keys, after the last host
  ansible.builtin.include_tasks: access.yml
  when: inventory_hostname == ansible_play_hosts[-1] and not drystone_is_open

- name: Give Prometheus its token, after the last host
  ansible.builtin.include_tasks: metrics_token.yml
  when: inventory_hostname == ansible_play_hosts[-1] and drystone_prometheus_targets | length > 0 and drystone_can_ask | bool
