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
