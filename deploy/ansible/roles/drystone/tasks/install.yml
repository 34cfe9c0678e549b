- name: Install by package
  when: drystone_package | length > 0
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ drystone_package }}"
        dest: /var/cache/drystone.deb
        mode: "0644"
      register: drystone_copied
    - name: Install the package
      ansible.builtin.apt:
        deb: /var/cache/drystone.deb
        allow_downgrade: true
      when: not (ansible_check_mode and drystone_copied is changed)

- name: Install without a package
  when: drystone_package | length == 0
  block:
    - name: Make the user
      ansible.builtin.import_tasks: user.yml
    - name: Install the program
      ansible.builtin.copy:
        src: "{{ drystone_binary }}"
        dest: /usr/bin/drystone
        owner: root
        group: root
        mode: "0755"
    - name: See that the program runs here
      ansible.builtin.command: drystone --version
      changed_when: false
    - name: Install the unit
      ansible.builtin.copy:
        src: "{{ role_path }}/../../../systemd/drystone.service"
        dest: /etc/systemd/system/drystone.service
        owner: root
        group: root
        mode: "0644"
    - name: Reload systemd
      ansible.builtin.systemd:
        daemon_reload: true
