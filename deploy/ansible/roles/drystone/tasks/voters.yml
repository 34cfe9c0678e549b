- name: List the voters
  ansible.builtin.command: "{{ drystone_cli }} meta voters ls"
  delegate_to: "{{ drystone_speaker }}"
  register: drystone_votes
  until: drystone_votes.rc == 0 and (drystone_votes.stdout | from_json).settled
  retries: "{{ drystone_wait_seconds }}"
  delay: 1
  changed_when: false
  check_mode: false

- name: Compare them with the inventory
  vars:
    drystone_named: >-
      {% for host in drystone_voter_hosts %}
      {% for node in drystone_nodes.stdout | from_json if node.up and not node.drain and (
      node.id == hostvars[host].drystone_node_id | int if hostvars[host].drystone_node_id is defined
      else node.host == hostvars[host].drystone_host | default(host)) %}{{ node.id }} {% endfor %}
      {% endfor %}
    drystone_wanted: "{{ (drystone_named | string).split() | map('int') | list }}"
    drystone_seated: "{{ (drystone_votes.stdout | from_json).members | map(attribute='node') | list }}"
    drystone_coming: "{{ drystone_wanted | difference(drystone_seated) | sort }}"
    drystone_going: "{{ drystone_seated | difference(drystone_wanted) | sort }}"
    drystone_ready: "{{ drystone_wanted | length == drystone_voter_hosts | length }}"
  block:
    - name: Say why no vote moves
      ansible.builtin.debug:
        msg: Nodes {{ drystone_seated | join(', ') }} continue voting. Some of the inventory's voters are missing, down or drained.
      when: not drystone_ready and not drystone_lags | bool
    - name: Say that votes may move
      ansible.builtin.debug:
        msg: The voters will be {{ drystone_voter_hosts | join(', ') }}, once those are nodes.
      changed_when: true
      when: not drystone_ready and drystone_lags | bool
    - name: Say which votes move
      ansible.builtin.debug:
        msg: The voters will be nodes {{ drystone_wanted | sort | join(', ') }}, in place of {{ drystone_seated | sort | join(', ') }}.
      changed_when: ansible_check_mode
      when: drystone_ready and drystone_coming + drystone_going != []
    - name: Move votes
      ansible.builtin.command: "{{ drystone_cli }} meta voters {{ item | flatten | join(' ') }}"
      loop: >-
        {{ ['replace'] | product(drystone_going | zip(drystone_coming)) | list
        + ['add'] | product(drystone_coming[(drystone_going | length) :] | batch(2)) | list
        + ['rm'] | product(drystone_going[(drystone_coming | length) :] | batch(2)) | list }}
      changed_when: true
      when: drystone_ready
