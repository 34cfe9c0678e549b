# All of the group are asked, whatever --limit says: a host that was reinstalled must not found a second cluster.
- name: Look for the cluster on the other hosts
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_look_script }}"]
  delegate_to: "{{ item }}"
  loop: "{{ groups['drystone'] | reject('eq', inventory_hostname) | list }}"
  register: drystone_others
  ignore_unreachable: true
  changed_when: false

- name: Sum their answers up
  ansible.builtin.set_fact:
    drystone_members: >-
      {{ drystone_others.results | selectattr('stdout', 'defined') | map(attribute='stdout') | map('from_json')
      | selectattr('member') | map(attribute='addresses') | list }}
    drystone_silent: "{{ drystone_others.results | rejectattr('stdout', 'defined') | map(attribute='item') | list }}"

- name: Found the cluster
  when: drystone_members | length == 0
  block:
    - name: Make sure that there is none
      ansible.builtin.fail:
        msg: >-
          No answer from {{ drystone_silent | join(', ') }}, where the cluster may exist already.
          A new one is founded only when every host of the inventory answers.
      when: drystone_silent | length > 0
    # Voters that the inventory names get their seats after the last host. Inventories that number their hosts may count on
    # the address of the default route.
    - name: Create the cluster
      ansible.builtin.command: >-
        {{ drystone_create }} {{ '--voters 1' if drystone_voter_hosts else '' }}
        {% if drystone_node_id | int > 0 and not drystone_address and ansible_facts.default_ipv4.address is defined %}
        --address {{ ansible_facts.default_ipv4.address }}{% endif %}
      changed_when: true
    - name: Wait for the first node
      ansible.builtin.import_tasks: serves.yml
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml

- name: Join the cluster
  when: drystone_members | length > 0
  vars:
    drystone_found: "{{ drystone_asked.stdout | from_json }}"
    drystone_contact: "{{ (drystone_found.nodes | selectattr('up') | first).control }}"
  block:
    - name: Ask the cluster who is up
      ansible.builtin.command:
        argv: [drystone, --json, --cluster, "{{ (drystone_members | join(',')).split(',') | unique | join(',') }}", status]
      register: drystone_asked
      changed_when: false
    - name: Make sure that it is the inventory's
      ansible.builtin.fail:
        msg: The other hosts belong to cluster {{ drystone_found.cluster }}, but drystone_cluster_id is {{ drystone_cluster_id }}
      when: drystone_cluster_id | string not in ['', drystone_found.cluster]
    - name: Get a token
      ansible.builtin.command: drystone --json --cluster {{ drystone_contact | quote }} cluster token --uses 1 --ttl 1h
      register: drystone_token
      changed_when: true
    - name: Join
      ansible.builtin.command: drystone cluster join {{ drystone_contact | quote }} {{ drystone_flags }}
      environment:
        DRYSTONE_TOKEN: "{{ (drystone_token.stdout | from_json).token }}"
      changed_when: true
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml
