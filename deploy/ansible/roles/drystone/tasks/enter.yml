- name: Look for the cluster
  ansible.builtin.import_tasks: others.yml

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
        {{ '--open' if drystone_is_open else '--closed' }}
        {% if drystone_node_id | int > 0 and not drystone_address and ansible_facts.default_ipv4.address is defined %}
        --address {{ ansible_facts.default_ipv4.address }}{% endif %}
      no_log: true
      register: drystone_founded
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
    # This host has no key yet, so a node with the cluster's secret asks for it.
    drystone_asker: "{{ drystone_keepers[0][0] if drystone_keepers else inventory_hostname }}"
    drystone_ask: "{{ 'env DRYSTONE_KEY_FILE=' ~ drystone_keepers[0][1].secret | quote if drystone_keepers else '' }} drystone --json"
  block:
    - name: Ask the cluster who is up
      ansible.builtin.command: "{{ drystone_ask }} --cluster {{ (drystone_members | join(',')).split(',') | unique | join(',') | quote }} status"
      delegate_to: "{{ drystone_asker }}"
      register: drystone_asked
      changed_when: false
    - name: Make sure that it is the inventory's
      ansible.builtin.fail:
        msg: The other hosts belong to cluster {{ drystone_found.cluster }}, but drystone_cluster_id is {{ drystone_cluster_id }}
      when: drystone_cluster_id | string not in ['', drystone_found.cluster]
    - name: Get a token
      ansible.builtin.command: "{{ drystone_ask }} --cluster {{ drystone_contact | quote }} cluster token --uses 1 --expires 1h"
      delegate_to: "{{ drystone_asker }}"
      no_log: true
      register: drystone_token
      changed_when: true
    # Ansible would put an `environment` into the arguments of ssh and sudo.
    - name: Join
      ansible.builtin.shell:
        cmd: DRYSTONE_TOKEN=$(cat) drystone cluster join {{ drystone_contact | quote }} {{ drystone_flags }}
        stdin: "{{ (drystone_token.stdout | from_json).token }}"
      no_log: true
      changed_when: true
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml
