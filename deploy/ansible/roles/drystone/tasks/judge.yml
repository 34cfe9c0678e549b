# Nothing has been written yet, not even the token for the metrics.
- name: Have the node's program judge the settings
  block:
    - name: Try the inventory's settings
      vars:
        drystone_token_file: "{{ drystone_trial_token }}"
      ansible.builtin.shell: # noqa: command-instead-of-shell
        cmd: "{{ drystone_trial }}"
        stdin: "{{ drystone_trial_input }}"
      no_log: true
      changed_when: false
      check_mode: false
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml

# A restart may be due from an earlier run, which has then kept them already.
- name: Keep the settings with which the node serves
  ansible.builtin.shell: >-
    cd /etc/drystone && rm -rf {{ drystone_former_dir }} && install -d -m 0700 {{ drystone_former_dir }} &&
    cp -p node.toml {{ 'metrics.token' if drystone_state.has_token else '' }} {{ drystone_former_dir }}
  changed_when: false
  when: drystone_state.serves and not drystone_state.stale and not ansible_check_mode
