# Without the token, Prometheus sees no names. scrape.yml needs the file also for an open cluster, whose pages ignore it.
- name: Ask for the token of the metrics
  ansible.builtin.command: "{{ drystone_program }} --json cluster metrics-token"
  delegate_to: "{{ drystone_speaker }}"
  register: drystone_shown
  no_log: true
  changed_when: false
  check_mode: false
  when: drystone_speaker_state.secret | length > 0 and not drystone_metrics_token

- name: Bring it to Prometheus
  delegate_to: "{{ drystone_prometheus_host }}"
  become: "{{ drystone_prometheus_host != 'localhost' }}"
  block:
    - name: Look for the group of Prometheus
      ansible.builtin.command: getent group prometheus
      register: drystone_group
      failed_when: false
      changed_when: false
      check_mode: false
    - name: Write drystone.token beside the targets
      ansible.builtin.copy:
        content: >-
          {{ drystone_metrics_token or (drystone_shown.stdout | default('{}') | from_json).token | default('none') }}
        dest: "{{ [drystone_prometheus_targets | dirname or '.', 'drystone.token'] | path_join }}"
        group: "{{ 'prometheus' if drystone_group.rc == 0 and drystone_prometheus_host != 'localhost' else omit }}"
        mode: "0640"
      no_log: true
      diff: false
