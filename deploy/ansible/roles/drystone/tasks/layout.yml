# The labels and disks of one host. Runs on the last host of the play.
- name: Say where a host stands and what its disks are
  vars:
    drystone_of: "{{ hostvars[drystone_placed] }}"
    drystone_name: "{{ drystone_of.drystone_host | default(drystone_placed) }}"
  block:
    - name: Set its rack, room and site
      ansible.builtin.include_tasks: change.yml
      vars:
        drystone_change: >-
          node set {{ drystone_name | quote }}
          {% for level in ['rack', 'room', 'site'] if drystone_of['drystone_' ~ level] | default('') %}
          --{{ level }}={{ drystone_of['drystone_' ~ level] | quote }}{% endfor %}
      when: drystone_of.drystone_rack | default('') ~ drystone_of.drystone_room | default('') ~ drystone_of.drystone_site | default('') != ''
    - name: Set the classes and weights of its disks
      ansible.builtin.include_tasks: change.yml
      vars:
        drystone_change: >-
          disk set {{ (drystone_name ~ ':' ~ drystone_disk.key) | quote }}
          {% for key, value in drystone_disk.value.items() %} --{{ key | quote }}={{ value | quote }}{% endfor %}
      loop: "{{ drystone_of.drystone_disk_settings | default({}) | dict2items }}"
      loop_control:
        loop_var: drystone_disk
