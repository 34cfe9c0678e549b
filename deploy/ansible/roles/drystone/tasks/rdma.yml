- name: Look for an RDMA card
  ansible.builtin.command: ls /sys/class/infiniband
  register: drystone_cards
  failed_when: false
  changed_when: false
  check_mode: false

- name: Give the host what RDMA needs
  when: (drystone_rdma | bool if drystone_rdma | string | length > 0 else drystone_cards.stdout | length > 0)
  block:
    - name: Find its package manager
      ansible.builtin.setup:
        gather_subset: ["!all", "!min", pkg_mgr]
    - name: Install the cards' providers, and the rules that open the devices to all users
      ansible.builtin.package:
        name: [rdma-core, "{{ 'ibverbs-providers' if ansible_facts.pkg_mgr == 'apt' else 'libibverbs' }}"]
        state: present
    # The units load it too, but fio and the library have no unit.
    - name: Load the driver for programs at boot
      ansible.builtin.copy:
        content: "ib_uverbs\n"
        dest: /etc/modules-load.d/drystone.conf
        mode: "0644"
    - name: Let root and the group drystone lock the memory that they register
      ansible.builtin.copy:
        content: "root - memlock unlimited\n@drystone - memlock unlimited\n"
        dest: /etc/security/limits.d/drystone.conf
        mode: "0644"
