# One SSD and the disks behind it. On a node, `cluster create` founds nothing.
- name: Put an SSD in front of its disks
  vars:
    drystone_pairing: >-
      {{ drystone_program }} cluster create --json --yes --no-wait --fast {{ drystone_ssd.key | quote }}
      {% for disk in drystone_ssd.value %} --disk {{ disk | quote }}{% endfor %}
      {% if drystone_fast_size %} --fast-size {{ drystone_fast_size | quote }}{% endif %}
      {% if drystone_wipe_disks | bool and not drystone_state.member %} --overwrite{% endif %}
  block:
    - name: Compare these disks with the inventory
      ansible.builtin.command: "{{ drystone_pairing }} --dry-run"
      register: drystone_plan
      changed_when: false
      check_mode: false
    - name: Say which are prepared
      ansible.builtin.debug:
        msg: "{{ (drystone_plan.stdout | from_json).prepares + (drystone_plan.stdout | from_json).warnings }}"
      changed_when: (drystone_plan.stdout | from_json).changed
      when: (drystone_plan.stdout | from_json).changed or (drystone_plan.stdout | from_json).warnings | length > 0
    # A new node may have started without them, and counts its cores by its disks.
    - name: Note that a new node has to restart
      ansible.builtin.file:
        path: /run/drystone-restart
        state: touch
        mode: "0644"
      when: not drystone_state.member
    - name: Add the disks
      ansible.builtin.command: "{{ drystone_pairing }}"
      no_log: true
      changed_when: true
      when: (drystone_plan.stdout | from_json).changed
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml
