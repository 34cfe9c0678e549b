# One try can take many seconds, so the clock ends the wait, and `retries` only has to be enough.
- name: Wait for a clean cluster
  when: drystone_wait_clean | bool and not ansible_check_mode
  vars:
    # Ansible before 2.19 evaluates these also where a condition would skip them, so they must stand a command that has failed.
    drystone_pgs: "{{ (drystone_copies.stdout | default('{}', true) | from_json).pgs | default({}) }}"
    drystone_has_copies: "{{ drystone_copies.rc == 0 and drystone_pgs.clean == drystone_pgs.total }}"
    drystone_unheard: >-
      {{ (drystone_votes.stdout | default('{}', true) | from_json).members | default([]) | rejectattr('heard') | map(attribute='node') | list }}
    drystone_has_voters: "{{ drystone_votes.rc == 0 and drystone_unheard | length == 0 }}"
    drystone_advice: >-
      Run the play again when it is clean, or with -e drystone_wait_clean=false to restart those nodes that the cluster can spare.
  block:
    - name: Start the clock
      ansible.builtin.import_tasks: deadline.yml

    - name: Wait until all copies are there
      ansible.builtin.command: "{{ drystone_cli }} status"
      register: drystone_copies
      until: drystone_has_copies | bool or now().timestamp() > drystone_deadline | float
      retries: "{{ drystone_tries }}"
      delay: 1
      failed_when: false
      changed_when: false
    - name: Restart no further node while copies are missing
      ansible.builtin.fail:
        msg: >-
          After {{ drystone_wait_seconds }} s,
          {% if drystone_copies.rc != 0 %}this host still cannot ask the cluster: {{ drystone_copies.stderr }}
          {% else %}only {{ drystone_pgs.clean }} of {{ drystone_pgs.total }} PGs are clean: `drystone status` says why.
          {{ drystone_advice }}{% endif %}
      when: not drystone_has_copies | bool

    - name: Wait until all voters are there
      ansible.builtin.command: "{{ drystone_cli }} meta voters ls"
      register: drystone_votes
      until: drystone_has_voters | bool or now().timestamp() > drystone_deadline | float
      retries: "{{ drystone_tries }}"
      delay: 1
      failed_when: false
      changed_when: false
    - name: Restart no further node while a voter is missing
      ansible.builtin.fail:
        msg: >-
          After {{ drystone_wait_seconds }} s,
          {% if drystone_votes.rc != 0 %}this host still cannot ask the cluster: {{ drystone_votes.stderr }}
          {% else %}the cluster still lacks the vote of node {{ drystone_unheard | join(', ') }}. {{ drystone_advice }}{% endif %}
      when: not drystone_has_voters | bool
