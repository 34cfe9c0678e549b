# Drystone nodes from an inventory; see inventory.example.ini.
#   ansible-playbook -i inventory.ini site.yml
- name: Drystone nodes
  hosts: drystone
  become: true
  # A host that fails ends the play before the next one is touched.
  serial: 1
  roles:
    - drystone

- name: Drystone clients, if --limit names no node
  hosts: all:!drystone
  become: true
  gather_facts: false
  tasks:
    - name: Keep their keys
      ansible.builtin.include_role:
        name: drystone
        tasks_from: clients.yml

# After the nodes, because new ones may have to take their data. The pattern `!all` saves a warning where there is no such group.
- name: Drystone nodes that are removed
  hosts: "{{ groups['drystone_removed'] | default('!all', true) }}"
  become: true
  gather_facts: false
  serial: 1
  tasks:
    - name: Remove them
      ansible.builtin.include_role:
        name: drystone
        tasks_from: remove.yml

- name: Drystone hypervisors
  hosts: "{{ groups['drystone_hypervisors'] | default('!all', true) }}"
  become: true
  gather_facts: false
  serial: 1
  tasks:
    - name: Set them up
      ansible.builtin.include_role:
        name: drystone
        tasks_from: hypervisor.yml
