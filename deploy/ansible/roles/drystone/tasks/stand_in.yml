# For a host that cannot ask the cluster itself: a client, or in check mode a host whose node does not serve yet.
- name: Look for the cluster
  ansible.builtin.import_tasks: others.yml

- name: Let a node that serves ask for this host
  ansible.builtin.set_fact:
    drystone_stand_in: "{{ drystone_answers | selectattr('1.serves') | first | default([]) }}"
