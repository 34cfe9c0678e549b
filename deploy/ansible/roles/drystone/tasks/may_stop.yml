# A clean cluster may still need this node, for example while another is cut off.
- name: Wait until the node may stop
  when: not drystone_risk_outage | bool
  vars:
    # A node that is down gets no verdict, and nobody waits for it.
    drystone_verdict: "{{ (drystone_explained.stdout | from_json).stop | default('safe') if drystone_explained.rc == 0 else 'unknown' }}"
    # The only voter of a cluster that this run has founded has no clients yet.
    drystone_may_stop: "{{ drystone_verdict == 'safe' or (drystone_verdict == 'unavoidable' and drystone_founded | default({}) is changed) }}"
  block:
    - name: Start the clock
      ansible.builtin.import_tasks: deadline.yml

    - name: Ask the cluster whether the node may stop
      ansible.builtin.command: "{{ drystone_cli }} explain node {{ drystone_state.id | quote }}"
      delegate_to: "{{ drystone_speaker }}"
      register: drystone_explained
      until: drystone_verdict in ['safe', 'unavoidable'] or ansible_check_mode or now().timestamp() > drystone_deadline | float
      retries: "{{ drystone_tries }}"
      delay: 1
      failed_when: false
      changed_when: false
      check_mode: false
    - name: Say that the run would wait
      ansible.builtin.debug:
        msg: The cluster cannot do without this node now. Unless that passes, the run needs -e drystone_risk_outage=true.
      when: not drystone_may_stop | bool and ansible_check_mode
    - name: Leave the node running
      ansible.builtin.fail:
        msg: >-
          {% if drystone_explained.rc != 0 %}This host cannot ask the cluster whether its node may stop: {{ drystone_explained.stderr }}
          {% else %}The cluster cannot do without this node now: `drystone explain node {{ drystone_state.id }}` says why. Run the play
          again{{ ' after the repair, or' if drystone_verdict == 'unsafe' else '' }}
          with -e drystone_risk_outage=true to restart it although clients have to wait.{% endif %}
      when: not drystone_may_stop | bool and not ansible_check_mode
