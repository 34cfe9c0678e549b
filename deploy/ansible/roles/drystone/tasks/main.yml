- name: Check the inventory
  ansible.builtin.fail:
    msg: "{{ item.rule }}"
  when: not item.holds
  loop:
    - name: disks
      holds: "{{ drystone_disks is sequence and drystone_disks is not string and drystone_disks is not mapping }}"
      rule: drystone_disks must be a list. On a host's line of an INI file write drystone_disks="['/dev/a', '/dev/b']"
    - name: fast
      holds: "{{ drystone_fast is mapping and drystone_fast.values() | select('string') | list | length == 0 }}"
      rule: drystone_fast must map each SSD to a list of disks
    - name: labels
      holds: "{{ drystone_rack is string and drystone_room is string and drystone_site is string }}"
      rule: drystone_rack, drystone_room and drystone_site must be text. Quote them; on a host's line of an INI file write drystone_rack="'04'"
    - name: words
      holds: >-
        {{ (drystone_pools + drystone_disk_settings.values() | list) | map('dict2items') | flatten
        | selectattr('key', 'in', ['name', 'class', 'primary_class', 'ec']) | rejectattr('value', 'string') | list | length == 0 }}
      rule: names and classes in drystone_pools and drystone_disk_settings must be text. Quote them
    - name: pools
      holds: >-
        {{ drystone_pools | map('list') | flatten | difference(['name', 'copies', 'ec', 'min_copies', 'class', 'primary_class',
        'failure_domain', 'per_domain', 'pgs']) | length == 0 and drystone_pools | rejectattr('name', 'defined') | list | length == 0 }}
      rule: each of drystone_pools needs a name, and may have copies, ec, min_copies, class, primary_class, failure_domain, per_domain and pgs
    - name: cluster
      holds: "{{ drystone_cluster_id | string is match('^([0-9a-f]{32})?$') }}"
      rule: drystone_cluster_id must be 32 hexadecimal digits, or left out
    - name: voters
      holds: "{{ drystone_voter_hosts | length in [0, 1, 3, 5, 7] }}"
      rule: drystone_voter must be true for 1, 3, 5 or 7 hosts, or for none
    - name: closed
      holds: "{{ not drystone_is_open or not (drystone_client_hosts or drystone_encrypt | default(false, true) | bool) }}"
      rule: drystone_encrypt and the group drystone_clients do not go with drystone_closed=false
    - name: keys
      holds: "{{ (drystone_key_names | default('', true) | string).split() | unique | length == drystone_client_hosts | length }}"
      rule: drystone_key_name must be one word, and differ from host to host
  loop_control:
    label: "{{ item.name }}"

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

- name: Finish, after the last host
  ansible.builtin.include_tasks: cluster.yml
  when: inventory_hostname == ansible_play_hosts[-1] and (drystone_state.serves or not ansible_check_mode)

- name: Say what cannot be previewed without a node that serves
  ansible.builtin.debug:
    msg: >-
      The node of this host does not serve, so the cluster was not asked. The run brings labels, voters and these pools in line with the
      inventory: {{ drystone_pools | map(attribute='name') | join(', ') or 'none' }}.
  when: inventory_hostname == ansible_play_hosts[-1] and ansible_check_mode and not drystone_state.serves

- name: Close the cluster and hand out keys, after the last host
  ansible.builtin.include_tasks: access.yml
  when: inventory_hostname == ansible_play_hosts[-1] and not drystone_is_open

- name: Give Prometheus its token, after the last host
  ansible.builtin.include_tasks: metrics_token.yml
  when: inventory_hostname == ansible_play_hosts[-1] and drystone_prometheus_targets | length > 0 and not ansible_check_mode
