# A clean cluster may still need this node, for example while another is cut off. Programs before 0.13.0 give no verdict, and
# 0.1.0 does not know the command.
- name: Wait until the node may stop
  when: drystone_wait_clean | bool and not ansible_check_mode
  vars:
    drystone_usage_error: 2
  block:
    - name: Ask the cluster whether the node may stop
      ansible.builtin.command: "{{ drystone_cli }} explain node {{ drystone_state.id | quote }}"
      register: drystone_explained
      failed_when: >-
        drystone_explained.rc not in [0, drystone_usage_error]
        or (drystone_explained.rc == 0 and (drystone_explained.stdout | from_json).stop | default('safe') == 'unsafe')
      until: drystone_explained is succeeded
      retries: "{{ drystone_wait_seconds }}"
      delay: 1
      changed_when: false
  rescue:
    - name: Leave the node running
      ansible.builtin.fail:
        msg: >-
          The cluster cannot do without this node now: `drystone explain node {{ drystone_state.id }}` says why. Run the play again
          after the repair, or with -e drystone_wait_clean=false to restart nodes although clients may have to wait.
