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
      holds: "{{ not drystone_is_open or not (drystone_named_clients or drystone_encrypt | default(false, true) | bool) }}"
      rule: drystone_encrypt and the group drystone_clients do not go with drystone_closed=false
    - name: keys
      holds: "{{ (drystone_key_names | default('', true) | string).split() | unique | length == drystone_client_hosts | length }}"
      rule: drystone_key_name must be one word, and differ from host to host
    - name: groups
      holds: "{{ groups['drystone'] | intersect(groups['drystone_removed'] | default([])) | length == 0 }}"
      rule: a host of the group drystone_removed must not be in the group drystone, too
    - name: lists
      holds: "{{ [drystone_api_hosts, drystone_attach_users] | reject('string') | reject('mapping') | select('sequence') | list | length == 2 }}"
      rule: drystone_api_hosts and drystone_attach_users must be lists
    - name: certificates
      holds: >-
        {{ (drystone_s3_cert | length > 0) == (drystone_s3_key | length > 0) and (drystone_api_cert | length > 0) == (drystone_api_key | length > 0) }}
      rule: set both drystone_s3_cert and drystone_s3_key, or neither, and the same for drystone_api_cert and drystone_api_key
    - name: numbers
      holds: "{{ [drystone_wait_seconds, drystone_node_id] | map('string') | reject('match', '[0-9]+$') | list | length == 0 }}"
      rule: drystone_wait_seconds and drystone_node_id must be whole numbers
    # Ansible takes any other word for false, and a mistyped drystone_closed would found an open cluster.
    - name: switches
      holds: "{{ drystone_bad_switches | length == 0 }}"
      rule: "{{ drystone_bad_switches | join(' and ') }} must be true or false"
  loop_control:
    label: "{{ item.name }}"
