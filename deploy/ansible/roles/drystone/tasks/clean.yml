- name: Wait for a clean cluster
  when: drystone_wait_clean | bool and not ansible_check_mode
  block:
    - name: Wait until all copies are there
      ansible.builtin.command: "{{ drystone_cli }} status"
      register: drystone_now
      until: drystone_now.rc == 0 and (drystone_now.stdout | from_json).pgs.clean == (drystone_now.stdout | from_json).pgs.total
      retries: "{{ drystone_wait_seconds }}"
      delay: 1
      changed_when: false
    - name: Wait until all voters are there
      ansible.builtin.command: "{{ drystone_cli }} meta voters ls"
      register: drystone_now
      until: drystone_now.rc == 0 and (drystone_now.stdout | from_json).members | map(attribute='heard') is all
      retries: "{{ drystone_wait_seconds }}"
      delay: 1
      changed_when: false
  rescue:
    - name: Restart no further node
      ansible.builtin.fail:
        msg: >-
          The cluster lacks copies or a voter: `drystone status` says which. Run the play again when it is clean,
          or with -e drystone_wait_clean=false to restart nodes although clients may have to wait.
