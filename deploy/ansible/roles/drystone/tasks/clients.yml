# For a run that --limit has kept from all nodes. Any other run hands the keys out after its last node.
- name: See whether a hypervisor answers whose node is to be removed
  ansible.builtin.ping:
  register: drystone_pinged
  ignore_unreachable: true
  when: inventory_hostname in drystone_client_hosts and inventory_hostname in groups['drystone_removed'] | default([])

- name: Keep this client's key
  when:
    - inventory_hostname in drystone_client_hosts and drystone_pinged is not unreachable
    - groups['drystone'] | map('extract', hostvars) | selectattr('drystone_looked', 'defined') | list | length == 0
  vars:
    drystone_cluster: "{{ drystone_status.stdout | from_json }}"
    drystone_has_keys: "{{ drystone_cluster.access.clients | default('open') != 'open' }}"
  block:
    - name: Find a node
      ansible.builtin.include_tasks: stand_in.yml
    - name: Make sure that one serves
      ansible.builtin.fail:
        msg: No host of the group drystone has a node that serves, so nobody can make a key. Run the play without --limit.
      when: drystone_stand_in | length == 0

    - name: Ask who is let in
      ansible.builtin.command: "{{ drystone_cli }} status"
      delegate_to: "{{ drystone_speaker }}"
      register: drystone_status
      changed_when: false
      check_mode: false
    - name: Refuse what an open cluster cannot do
      ansible.builtin.fail:
        msg: The cluster is open, and so has no keys. Run the play without --limit, and with drystone_closed=true.
      when: not drystone_has_keys | bool and inventory_hostname in drystone_named_clients

    - name: List the keys
      ansible.builtin.command: "{{ drystone_cli }} key ls"
      delegate_to: "{{ drystone_speaker }}"
      register: drystone_keys
      changed_when: false
      check_mode: false
      when: drystone_has_keys | bool
    - name: Give it its key
      ansible.builtin.include_tasks: key.yml
      vars:
        drystone_client: "{{ inventory_hostname }}"
      when: drystone_has_keys | bool
