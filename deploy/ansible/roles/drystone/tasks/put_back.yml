# The node has served before its restart, and does not now.
- name: Note the node's error
  ansible.builtin.set_fact:
    drystone_error: "{{ drystone_now.results | selectattr('failed') | map(attribute='stderr') | join(' ') }}"

- name: Look for its former settings
  ansible.builtin.stat:
    path: "{{ drystone_former_dir }}/node.toml"
  register: drystone_former

- name: Put them back
  when: drystone_former.stat.exists
  block:
    - name: Copy the former settings
      ansible.builtin.shell: cp -p {{ drystone_former_dir }}/* /etc/drystone
      changed_when: true
    # The node may have put data on a disk that this run has added.
    - name: Keep the inventory's disks
      ansible.builtin.command: >-
        {{ drystone_program }} cluster create --json --yes --no-start
        {% for disk in drystone_wanted_disks + drystone_fast.values() | flatten %} --disk {{ disk | quote }}{% endfor %}
      no_log: true
      changed_when: true
    - name: Start the node with them # noqa: command-instead-of-module
      ansible.builtin.shell: systemctl stop drystone; systemctl start --no-block drystone
      changed_when: true
    - name: Wait for it
      ansible.builtin.import_tasks: serves.yml

- name: End the play
  ansible.builtin.fail:
    msg: "{{ drystone_error }}{{ ' Its former settings are back, and it serves again.' if drystone_former.stat.exists else '' }}"
