- name: Wait for all nodes
  ansible.builtin.import_tasks: serves.yml
  vars:
    drystone_awaited: "{{ ansible_play_hosts }}"

- name: List the nodes
  ansible.builtin.import_tasks: nodes.yml

# A drain may be meant, so it is not undone.
- name: Name the nodes that are drained
  ansible.builtin.debug:
    msg: Node {{ item.id }} ({{ item.host }}) is drained. If it is to stay, run `drystone node undrain {{ item.id }}`.
  loop: "{{ drystone_nodes.stdout | from_json | selectattr('drain') | rejectattr('host', 'in', groups['drystone_removed'] | default([])) | list }}"
  loop_control:
    label: "{{ item.host }}"

- name: Seat the inventory's voters
  ansible.builtin.include_tasks: voters.yml
  when: drystone_voter_hosts | length > 0

- name: Set labels, classes and weights
  ansible.builtin.include_tasks: layout.yml
  loop: "{{ ansible_play_hosts }}"
  loop_control:
    loop_var: drystone_placed

- name: Keep the inventory's pools
  ansible.builtin.include_tasks: pool.yml
  loop: "{{ drystone_pools }}"
  loop_control:
    loop_var: drystone_pool

# From the cluster's own list, so that a node that was forgotten stops alerting.
- name: Write the targets of the nodes and of the file services
  ansible.builtin.include_tasks: targets.yml
  vars:
    drystone_targets_template: "{{ drystone_targets.template }}"
    drystone_targets_file: "{{ drystone_targets.file }}"
    drystone_targets_host: "{{ drystone_prometheus_host }}"
  loop:
    - {template: targets.json.j2, file: "{{ drystone_prometheus_targets }}"}
    - {template: serve-targets.json.j2, file: "{{ drystone_prometheus_serve_targets }}"}
  loop_control:
    loop_var: drystone_targets
  when: drystone_targets.file | length > 0

- name: Keep the service address
  when: drystone_service_address | length > 0
  block:
    - name: Ask for the service address
      ansible.builtin.command: "{{ drystone_cli }} cluster service-address"
      delegate_to: "{{ drystone_speaker }}"
      register: drystone_services
      changed_when: false
      check_mode: false
    - name: Set the service address
      ansible.builtin.include_tasks: change.yml
      vars:
        drystone_change: cluster service-address {{ drystone_service_address | quote }}
      when: (drystone_services.stdout | from_json).address | default('none', true) != drystone_service_address
