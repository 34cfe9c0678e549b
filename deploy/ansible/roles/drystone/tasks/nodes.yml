- name: Ask the cluster for its nodes
  ansible.builtin.command: "{{ drystone_cli }} node ls"
  delegate_to: "{{ drystone_speaker }}"
  register: drystone_nodes
  changed_when: false
  check_mode: false

- name: Note whether check mode has left hosts or disks out
  ansible.builtin.set_fact:
    drystone_lags: >-
      {{ groups['drystone'] | map('extract', hostvars) | selectattr('drystone_is_previewed', 'defined') | list | length > 0 }}
