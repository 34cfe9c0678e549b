- name: Wait for all nodes
  ansible.builtin.import_tasks: serves.yml
  vars:
    drystone_awaited: "{{ ansible_play_hosts }}"

- name: List the nodes
  ansible.builtin.command: "{{ drystone_cli }} node ls"
  register: drystone_nodes
  changed_when: false
  check_mode: false

- name: Note whether check mode has left hosts or disks out
  ansible.builtin.set_fact:
    drystone_lags: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('drystone_is_previewed', 'defined') | list | length > 0 }}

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
- name: Write the targets for Prometheus
  ansible.builtin.template:
    src: targets.json.j2
    dest: "{{ drystone_prometheus_targets }}"
    mode: "0644"
  delegate_to: "{{ drystone_prometheus_host }}"
  become: "{{ drystone_prometheus_host != 'localhost' }}"
  when: drystone_prometheus_targets | length > 0

- name: Write the file services' targets for Prometheus
  ansible.builtin.template:
    src: serve-targets.json.j2
    dest: "{{ drystone_prometheus_serve_targets }}"
    mode: "0644"
  delegate_to: "{{ drystone_prometheus_host }}"
  become: "{{ drystone_prometheus_host != 'localhost' }}"
  when: drystone_prometheus_serve_targets | length > 0

- name: Keep the service address
  when: drystone_service_address | length > 0
  block:
    - name: Ask for the service address
      ansible.builtin.command: "{{ drystone_cli }} fs address"
      register: drystone_services
      changed_when: false
      check_mode: false
    - name: Set the service address
      ansible.builtin.include_tasks: change.yml
      vars:
        drystone_change: fs address {{ drystone_service_address | quote }}
      when: (drystone_services.stdout | from_json).address | default('none', true) != drystone_service_address
