# For a host of the group drystone_removed, which need not answer. Each step goes by what the cluster says, so a run that was cut off
# is finished by the next.
- name: Check the inventory
  ansible.builtin.import_tasks: inventory.yml

- name: Find a node that stays
  ansible.builtin.include_tasks: stand_in.yml

- name: Make sure that one serves
  ansible.builtin.fail:
    msg: No host of the group drystone has a node that serves, so {{ inventory_hostname }} cannot be removed.
  when: drystone_stand_in | length == 0

- name: Look at the host
  ansible.builtin.command:
    argv: [sh, -c, "{{ drystone_look_script }}"]
  register: drystone_looked
  ignore_unreachable: true
  changed_when: false
  check_mode: false

- name: List the nodes
  ansible.builtin.import_tasks: nodes.yml

- name: Find its node
  vars:
    drystone_own: "{{ drystone_looked.stdout | default('{}') | from_json }}"
    drystone_knows_itself: "{{ drystone_own.cluster | default('') == drystone_speaker_state.cluster }}"
    drystone_listed_nodes: "{{ drystone_nodes.stdout | from_json }}"
    # Its successor may have taken its name.
    drystone_staying_names: "{% for host in groups['drystone'] %}{{ hostvars[host].drystone_host | default(host) }}\n{% endfor %}"
  ansible.builtin.set_fact:
    drystone_is_ours: "{{ drystone_knows_itself }}"
    drystone_leaver: >-
      {{ (drystone_listed_nodes | selectattr('id', 'eq', drystone_own.id | int) if drystone_knows_itself | bool
      else drystone_listed_nodes | selectattr('host', 'eq', drystone_host | string) | rejectattr('host', 'in', drystone_staying_names.splitlines()))
      | first | default({}) }}

- name: Make sure that it can be stopped
  ansible.builtin.fail:
    msg: >-
      Node {{ drystone_leaver.id }} runs, but {{ inventory_hostname }} does not answer, or is not its host. If the variables for the
      connection are under [drystone:vars], move them to [all:vars].
  when: drystone_leaver.up | default(false) and not drystone_is_ours | bool

- name: Move its data and its vote away
  ansible.builtin.include_tasks: change.yml
  vars:
    drystone_change: node drain {{ drystone_leaver.id }} --wait={{ drystone_drain_wait | quote }}
  when: drystone_leaver | length > 0

- name: Wait until the cluster can spare it
  ansible.builtin.include_tasks: may_stop.yml
  when: drystone_leaver.up | default(false) and not ansible_check_mode

# Its attach service stays, because virtual machines may still use it.
- name: Stop its node and its file service for good
  ansible.builtin.systemd:
    name: "{{ item }}"
    enabled: false
    state: stopped
  loop: [drystone-serve, drystone]
  register: drystone_stopped
  failed_when: drystone_stopped is failed and 'Could not find' not in drystone_stopped.msg
  when: drystone_is_ours | bool

- name: Have the cluster forget it
  when: drystone_leaver | length > 0
  block:
    - name: Say that it is removed
      ansible.builtin.debug:
        msg: Node {{ drystone_leaver.id }} ({{ drystone_leaver.host }}) is to be removed, and will not join again when it is started.
      changed_when: ansible_check_mode
    # It counts as up until its lease has ended.
    - name: Remove the node
      ansible.builtin.command: "{{ drystone_cli }} node rm {{ drystone_leaver.id }} --yes"
      delegate_to: "{{ drystone_speaker }}"
      register: drystone_now
      until: drystone_now.rc == 0 or 'is up' not in drystone_now.stderr
      retries: "{{ drystone_tries }}"
      delay: 1
      changed_when: true
    - name: List the nodes that are left
      ansible.builtin.include_tasks: nodes.yml
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml

- name: See whether its attach service depends on the cluster's secret # noqa: command-instead-of-module
  ansible.builtin.shell: systemctl --quiet is-active drystone-attach && test ! -e /etc/drystone/client.key
  register: drystone_needs_secret
  failed_when: false
  changed_when: false
  check_mode: false
  when: drystone_is_ours | bool

- name: Take the secret from it
  when: drystone_is_ours | bool and drystone_state.secret | length > 0
  block:
    - name: Delete the cluster's secret
      ansible.builtin.file:
        path: "{{ drystone_state.secret }}"
        state: absent
      when: drystone_needs_secret.rc != 0
    - name: Say that it keeps the secret
      ansible.builtin.debug:
        msg: >-
          {{ inventory_hostname }} keeps the cluster's secret, and with it all rights, because its attach service has no other key. Stop
          that service, or list the host in drystone_hypervisors, and run the play again.
      when: drystone_needs_secret.rc == 0

# The nodes have these variables, and this host may have left their group.
- name: Take it off the targets of Prometheus
  ansible.builtin.include_tasks: targets.yml
  vars:
    drystone_targets_template: targets.json.j2
    drystone_targets_file: "{{ hostvars[drystone_speaker].drystone_prometheus_targets | default(drystone_prometheus_targets) }}"
    drystone_targets_host: "{{ hostvars[drystone_speaker].drystone_prometheus_host | default(drystone_prometheus_host) }}"
  when: drystone_targets_file | length > 0
