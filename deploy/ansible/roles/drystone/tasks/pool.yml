# One entry of drystone_pools. What it leaves out stays as it is.
- name: List the pools
  ansible.builtin.command: "{{ drystone_cli }} pool ls"
  delegate_to: "{{ drystone_speaker }}"
  register: drystone_listed
  changed_when: false
  check_mode: false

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
    drystone_is_weaker: >-
      {{ drystone_pool.copies | default(drystone_has.copies) | int < drystone_has.copies
      or drystone_pool.min_copies | default(drystone_has.min_copies) | int < drystone_has.min_copies
      or drystone_pool.per_domain | default(1) | int > drystone_has.per_domain | default(1)
      or drystone_pool.failure_domain | default('') in drystone_domains[: drystone_domains.index(drystone_has.domain | default('disk'))] }}
  block:
    - name: Create the pool
      ansible.builtin.include_tasks: change.yml
      vars:
        drystone_change: >-
          pool create {{ drystone_pool.name | quote }} {{ drystone_changes }}
          {% for key in ['ec', 'pgs'] if key in drystone_pool %} --{{ key }}={{ drystone_pool[key] | quote }}{% endfor %}
      when: drystone_has | length == 0
    - name: Keep its protection
      ansible.builtin.fail:
        msg: >-
          The inventory lowers the protection of pool {{ drystone_pool.name }}, by {{ drystone_changes.split() | join(' ') }}.
          If that is meant, run the play with -e drystone_lower_protection={{ drystone_pool.name | quote }}.
      when:
        - drystone_has | length > 0
        - drystone_is_weaker | bool
        - drystone_pool.name not in [drystone_lower_protection] | flatten | join(',') | split(',')
    - name: Change the pool
      ansible.builtin.include_tasks: change.yml
      vars:
        drystone_change: pool set {{ drystone_pool.name | quote }} {{ drystone_changes }}
      when: drystone_has | length > 0 and drystone_changes | trim | length > 0
    - name: Split its placement groups
      ansible.builtin.include_tasks: change.yml
      vars:
        drystone_change: pool set {{ drystone_pool.name | quote }} --pgs={{ drystone_pool.pgs | int }}
      when: drystone_has | length > 0 and drystone_pool.pgs | default(0) | int > drystone_has.pg_count
