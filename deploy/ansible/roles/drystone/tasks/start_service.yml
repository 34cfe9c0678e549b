- name: Start it, and see that it works
  block:
    # The unit is ordered after that of a node, which may need hosts that come after this one.
    - name: Start it, now and at boot, or restart it if its program, unit or settings have changed
      ansible.builtin.systemd:
        name: "{{ drystone_unit }}"
        enabled: true
        state: "{{ 'restarted' if drystone_starts | bool else 'started' }}"
        daemon_reload: true
        no_block: "{{ inventory_hostname in groups['drystone'] and not drystone_state.serves }}"

    # It continues without a part that cannot start, and only tells the cluster.
    - name: Look for parts that have begun to fail
      when:
        - drystone_service == 'serve' and drystone_state.serves
        - drystone_starts | bool or drystone_written_secrets | default([]) | intersect(drystone_kept_files) | length > 0
      block:
        - name: Note the parts that have failed before
          ansible.builtin.set_fact:
            drystone_former_failures: "{{ drystone_part_failures }}"
        - name: Let the service try its parts and files
          ansible.builtin.wait_for:
            timeout: "{{ drystone_parts_seconds }}"
        - name: Ask again
          ansible.builtin.import_tasks: parts.yml
        - name: Accept no new failure
          ansible.builtin.fail:
            msg: "{{ drystone_part_failures | difference(drystone_former_failures) | join('; ') }}."
          when: drystone_part_failures | difference(drystone_former_failures) | length > 0
  rescue:
    - name: Note why it has failed
      ansible.builtin.set_fact:
        drystone_error: "{{ ansible_failed_result.msg }}"
    - name: Read its last error
      ansible.builtin.shell: # noqa: command-instead-of-module
        cmd: >-
          set -o pipefail; systemctl --quiet is-active {{ drystone_unit }} ||
          journalctl --unit {{ drystone_unit }} --output cat --lines 50 | grep ^error | tail -n 1
        executable: /bin/bash
      register: drystone_logged
      failed_when: false
      changed_when: false
    - name: Give it its former settings # noqa: command-instead-of-module
      ansible.builtin.shell: >-
        test -d {{ drystone_kept_dir }} && rm /etc/drystone/{{ drystone_env_file }} &&
        find {{ drystone_kept_dir }} -type f -exec cp -p -t /etc/drystone {} + && systemctl restart {{ drystone_unit }}
      register: drystone_put_back
      failed_when: false
      changed_when: drystone_put_back.rc == 0
    - name: End the play
      ansible.builtin.fail:
        msg: >-
          {{ drystone_logged.stdout or drystone_error }}{{ ' Its former settings are back, and it runs again.' if drystone_put_back.rc == 0 else '' }}
