- name: Write targets for Prometheus
  delegate_to: "{{ drystone_targets_host }}"
  become: "{{ drystone_targets_host != 'localhost' }}"
  block:
    # Check mode would not notice by itself that it is missing.
    - name: Look for their directory
      ansible.builtin.command:
        argv: [ls, -d, "{{ drystone_targets_file | dirname or '.' }}/"]
      changed_when: false
      check_mode: false
    - name: Write {{ drystone_targets_file }}
      ansible.builtin.template:
        src: "{{ drystone_targets_template }}"
        dest: "{{ drystone_targets_file }}"
        mode: "0644"
