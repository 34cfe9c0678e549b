# One entry of drystone_pools. What it leaves out stays as it is.
- name: List the pools
  ansible.builtin.command: "{{ drystone_cli }} pool ls"
  register: drystone_listed
  changed_when: false

- name: Bring a pool in line with the inventory
  vars:
    drystone_has: "{{ drystone_listed.stdout | from_json | selectattr('name', 'eq', drystone_pool.name) | first | default({}) }}"
    # What the keys of the inventory are called in that list.
    drystone_columns: {copies: copies, min_copies: min_copies, primary_class: primary_class, failure_domain: domain, per_domain: per_domain}
    drystone_changes: >-
      {% for key, column in drystone_columns.items() if key in drystone_pool and drystone_pool[key] != drystone_has.get(column) %}
      --{{ key | replace('_', '-') }}={{ drystone_pool[key] | quote }}{% endfor %}
      {% if 'class' in drystone_pool and drystone_pool.class.split(',') | sort != drystone_has.get('classes', []) | sort %}
      --class={{ drystone_pool.class | quote }}{% endif %}
  block:
    - name: Create the pool
      ansible.builtin.command: >-
        {{ drystone_cli }} pool create {{ drystone_pool.name | quote }} {{ drystone_changes }}
        {% for key in ['ec', 'pgs'] if key in drystone_pool %} --{{ key }}={{ drystone_pool[key] | quote }}{% endfor %}
      changed_when: true
      when: drystone_has | length == 0
    - name: Change the pool
      ansible.builtin.command: "{{ drystone_cli }} pool set --yes {{ drystone_pool.name | quote }} {{ drystone_changes }}"
      changed_when: true
      when: drystone_has | length > 0 and drystone_changes | trim | length > 0
    - name: Split its placement groups
      ansible.builtin.command: "{{ drystone_cli }} pool set --yes {{ drystone_pool.name | quote }} --pgs={{ drystone_pool.pgs | int }}"
      changed_when: true
      when: drystone_has | length > 0 and drystone_pool.pgs | default(0) | int > drystone_has.pg_count
