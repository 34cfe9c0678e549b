# The labels and disks of one host. Runs on the last host of the play.
- name: Say where a host stands and what its disks are
  vars:
    drystone_of: "{{ hostvars[drystone_placed] }}"
  block:
    - name: Set its rack, room and site
      ansible.builtin.command: >-
        {{ drystone_cli }} node set --yes
        {% for level in ['rack', 'room', 'site'] if drystone_of['drystone_' ~ level] | default('') %}
        --{{ level }}={{ drystone_of['drystone_' ~ level] | quote }}{% endfor %}
        -- {{ drystone_of.drystone_host | default(drystone_placed) | quote }}
      register: drystone_set
      changed_when: drystone_set.rc == 0 and (drystone_set.stdout | from_json).changed
      when: drystone_of.drystone_rack | default('') ~ drystone_of.drystone_room | default('') ~ drystone_of.drystone_site | default('') != ''
    - name: Set the classes and weights of its disks
      ansible.builtin.command: >-
        {{ drystone_cli }} disk set --yes {{ (drystone_of.drystone_host | default(drystone_placed) ~ ':' ~ item.key) | quote }}
        {% for key, value in item.value.items() %} --{{ key | quote }}={{ value | quote }}{% endfor %}
      loop: "{{ drystone_of.drystone_disk_settings | default({}) | dict2items }}"
      register: drystone_set
      changed_when: drystone_set.rc == 0 and (drystone_set.stdout | from_json).changed
