- name: Install by package
  when: drystone_package | length > 0
  vars:
    drystone_is_rpm: "{{ drystone_package.endswith('.rpm') }}"
    drystone_package_copy: /var/cache/drystone.{{ 'rpm' if drystone_is_rpm | bool else 'deb' }}
  block:
    - name: Copy the package
      ansible.builtin.copy:
        src: "{{ drystone_package }}"
        dest: "{{ drystone_package_copy }}"
        mode: "0644"
      register: drystone_copied
    - name: Install the package with apt
      ansible.builtin.apt:
        deb: "{{ drystone_package_copy }}"
        allow_downgrade: true
      when: not drystone_is_rpm | bool and not (ansible_check_mode and drystone_copied is changed)
    - name: Install the package with dnf
      ansible.builtin.dnf:
        name: "{{ drystone_package_copy }}"
        state: present
        allow_downgrade: true
        # The file comes from the controlling machine, and `make package` does not sign it.
        disable_gpg_check: true
      when: drystone_is_rpm | bool and not (ansible_check_mode and drystone_copied is changed)
    # Both modules compare only versions, and a package that was built again has the same.
    - name: Compare the installed files with the package's
      ansible.builtin.command:
        argv: [sh, -c, "{{ drystone_build_script }}", build, "{{ drystone_package_copy }}"]
      register: drystone_build
      changed_when: false
      check_mode: false
      when: not (ansible_check_mode and drystone_copied is changed)
    - name: Install another build of the same version
      ansible.builtin.command: >-
        {{ 'dnf reinstall --nogpgcheck' if drystone_is_rpm | bool else 'apt-get install --reinstall --allow-downgrades' }}
        -y {{ drystone_package_copy }}
      environment:
        DEBIAN_FRONTEND: noninteractive
      changed_when: true
      when: drystone_build.stdout | default('') == 'other'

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
      register: drystone_program_copied
    - name: See that the program runs here
      ansible.builtin.command: drystone --version
      changed_when: false
    - name: Install the unit
      ansible.builtin.copy:
        src: drystone.service
        dest: /etc/systemd/system/drystone.service
        owner: root
        group: root
        mode: "0644"
      register: drystone_unit_copied
    - name: Reload systemd
      ansible.builtin.systemd:
        daemon_reload: true
