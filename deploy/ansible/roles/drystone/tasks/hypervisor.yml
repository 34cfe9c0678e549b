# For a host of the group drystone_hypervisors. Unless it is a node, access.yml or clients.yml has given it its key.
- name: Check the inventory
  ansible.builtin.import_tasks: inventory.yml

- name: Make sure that it has a package
  ansible.builtin.fail:
    msg: A hypervisor needs drystone_package. Set it for all hosts, as under [all:vars].
  when: drystone_package | length == 0

- name: Install
  ansible.builtin.include_tasks: install.yml
  when: inventory_hostname not in groups['drystone']

- name: Look at the host
  ansible.builtin.import_tasks: look.yml

- name: Find the cluster
  when: inventory_hostname not in groups['drystone']
  block:
    - name: Find a node
      ansible.builtin.include_tasks: stand_in.yml
    - name: Make sure that one serves
      ansible.builtin.fail:
        msg: No host of the group drystone has a node that serves, so this hypervisor cannot be told where the cluster is.
      when: drystone_stand_in | length == 0 and not ansible_check_mode
    - name: List the voters
      ansible.builtin.command: "{{ drystone_cli }} meta voters ls"
      delegate_to: "{{ drystone_speaker }}"
      register: drystone_votes
      changed_when: false
      check_mode: false
      when: drystone_stand_in | length > 0
    # They change less often than the nodes, and each change restarts the attach service.
    - name: Note their addresses
      ansible.builtin.set_fact:
        drystone_voter_addresses: >-
          {{ (drystone_votes.stdout | default('{}') | from_json).members | default([]) | map(attribute='address') | sort | join(',') }}
    - name: See that the cluster lets this host in
      ansible.builtin.command: drystone --json --cluster {{ drystone_voter_addresses | quote }} image ls
      changed_when: false
      when: not ansible_check_mode

- name: Prepare the host for RDMA
  ansible.builtin.include_tasks: rdma.yml

- name: List the users and groups
  ansible.builtin.getent:
    database: "{{ item }}"
  loop: [passwd, group]

- name: Let QEMU use the attach service
  ansible.builtin.user:
    name: "{{ item }}"
    groups: [drystone]
    append: true
  loop: "{{ drystone_attach_users | intersect(ansible_facts.getent_passwd | list) | sort }}"
  # In check mode the package may not be installed yet.
  when: "'drystone' in ansible_facts.getent_group"

# The platforms' drivers add it when they are installed.
- name: Look for the choice of a driver for mapped devices
  ansible.builtin.command: grep -s ^DRYSTONE_MAP_DRIVER= /etc/drystone/attach.env
  register: drystone_map_driver
  failed_when: false
  changed_when: false
  check_mode: false

- name: Run the attach service
  ansible.builtin.include_tasks: service.yml
  vars:
    drystone_service: attach
    drystone_service_inputs: [/etc/drystone/attach.env]
    drystone_service_is_renewed: "{{ drystone_is_renewed }}"
    drystone_service_restarts: "{{ drystone_attach_restart }}"
    drystone_service_secrets: {}
