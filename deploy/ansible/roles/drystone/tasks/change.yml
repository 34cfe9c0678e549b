# Shows the plan of drystone_change, which is the words after `drystone`, and carries it out unless this is check mode.
- name: Change the cluster
  vars:
    # A plan that is refused may only need hosts or labels that check mode has left out.
    drystone_is_premature: "{{ ansible_check_mode and drystone_planned.rc != 0 and drystone_lags | bool }}"
    drystone_effects: "{{ (drystone_planned.stdout | default('{}', true) | from_json).effects | default([]) }}"
    drystone_is_due: "{{ drystone_effects != ['it is so already'] }}"
  block:
    - name: Ask for the plan
      ansible.builtin.command: "{{ drystone_cli }} {{ drystone_change }} --dry-run"
      delegate_to: "{{ drystone_speaker }}"
      register: drystone_planned
      failed_when: drystone_planned.rc != 0 and not drystone_is_premature | bool
      changed_when: false
      check_mode: false
    - name: Show the plan
      ansible.builtin.debug:
        msg: >-
          {{ ['drystone ' ~ drystone_change.split() | join(' ')]
          + (['it can be planned only after the changes above'] if drystone_is_premature | bool else drystone_effects) }}
      changed_when: ansible_check_mode
      when: drystone_is_due | bool
    - name: Carry it out
      ansible.builtin.command: "{{ drystone_cli }} {{ drystone_change }} --yes"
      delegate_to: "{{ drystone_speaker }}"
      changed_when: true
      when: drystone_is_due | bool and not ansible_check_mode
    - name: Note that the cluster lags behind the preview
      ansible.builtin.set_fact:
        drystone_lags: true
      when: drystone_is_due | bool and ansible_check_mode and drystone_change.split()[0] in ['node', 'disk']
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml
