# On a node, `cluster create` founds nothing: it changes what its flags name, and prints a token.
- name: Configure
  block:
    - name: Compare the node with the inventory
      # In check mode a first token has not been written.
      vars:
        drystone_token_file: "{{ drystone_trial_token if ansible_check_mode and not drystone_state.has_token else '/etc/drystone/metrics.token' }}"
      ansible.builtin.shell: # noqa: command-instead-of-shell
        cmd: "{{ drystone_trial }}"
        stdin: "{{ drystone_trial_input }}"
      no_log: "{{ drystone_metrics_token | string | length > 0 }}"
      register: drystone_plan
      changed_when: false
      check_mode: false
    - name: Say what changes
      ansible.builtin.debug:
        msg: "{{ drystone_plan.stdout | from_json | dict2items | rejectattr('key', 'eq', 'token') | items2dict }}"
      changed_when: true
      when: (drystone_plan.stdout | from_json).changed
    - name: Note whether the node has to restart
      ansible.builtin.set_fact:
        drystone_has_new_settings: "{{ (drystone_plan.stdout | from_json).restart_needed }}"
    - name: Note that a restart is due
      ansible.builtin.file:
        path: /run/drystone-restart
        state: touch
        mode: "0644"
      when: (drystone_plan.stdout | from_json).restart_needed
    - name: Change settings and add disks
      ansible.builtin.command: "{{ drystone_create }}"
      no_log: true
      changed_when: true
      when: (drystone_plan.stdout | from_json).changed
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml
