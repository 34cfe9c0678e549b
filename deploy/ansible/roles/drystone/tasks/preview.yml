# Check mode on a new or reinstalled host, which has no program to ask.
- name: Look for the cluster
  ansible.builtin.import_tasks: stand_in.yml

- name: Ask it who is up
  ansible.builtin.command: "{{ drystone_cli }} status"
  delegate_to: "{{ drystone_speaker }}"
  register: drystone_asked
  changed_when: false
  check_mode: false
  when: drystone_stand_in | length > 0

- name: Look at the disks
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_contents_script }}", contents, "{{ item }}"]
  loop: "{{ drystone_wanted_disks + drystone_fast_disks }}"
  register: drystone_contents
  changed_when: false
  check_mode: false

- name: Say what would become of the host
  vars:
    drystone_found: "{{ drystone_asked.stdout | default('{}') | from_json }}"
    drystone_down: "{{ drystone_found.nodes | default([]) | rejectattr('up') | map(attribute='id') | list }}"
    # Node 0 stands for a disk that is prepared, and that no node has used.
    drystone_own_data: "data of node ({{ ([0] + drystone_down) | join('|') }}) of cluster {{ drystone_found.cluster | default(drystone_cluster_id) }}$"
    drystone_foreign: "{{ drystone_contents.results | selectattr('stdout') | rejectattr('stdout', 'match', drystone_own_data) | list }}"
    drystone_former_ids: >-
      {{ drystone_contents.results | map(attribute='stdout') | select('match', drystone_own_data) | map('split') | map(attribute=3) | map('int') | list
      + [drystone_node_id | int] }}
    drystone_namesakes: >-
      {{ drystone_found.nodes | default([]) | selectattr('host', 'eq', drystone_host | string)
      | rejectattr('id', 'in', drystone_former_ids | intersect(drystone_down)) | map(attribute='id') | list }}
  block:
    - name: Say which disks the node would take
      ansible.builtin.debug:
        msg: >-
          {{ item.item }} {% if not item.stdout %}is blank and would be prepared{% else %}holds {{ item.stdout }} and would be
          {{ 'kept' if item.stdout is match(drystone_own_data) else 'erased' if drystone_wipe_disks | bool else 'refused' }}{% endif %}
      loop: "{{ drystone_contents.results }}"
      loop_control:
        label: "{{ item.item }}"
      changed_when: true
    - name: Say that the node is started
      ansible.builtin.debug:
        msg: drystone of {{ inventory_hostname }} is started
    - name: End the play where the run would end
      ansible.builtin.fail:
        msg: >-
          {% if drystone_namesakes %}Node {{ drystone_namesakes[0] }} has the name {{ drystone_host }}. If its disks are lost, first run
          `drystone node rm {{ drystone_namesakes[0] }}`.
          {% else %}These disks are not blank: {{ drystone_foreign | map(attribute='item') | join(', ') }}.
          -e drystone_wipe_disks=true erases them.{% endif %}
      # A cluster that is stopped cannot say which disks are its own.
      when:
        - drystone_stand_in | length > 0 or drystone_members | length == 0
        - drystone_namesakes | length > 0 or (drystone_foreign | length > 0 and not drystone_wipe_disks | bool)
