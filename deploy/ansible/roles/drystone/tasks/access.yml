# Each step goes by what the cluster says, so a run that was cut off is finished by the next.
- name: Ask who is let in
  ansible.builtin.command: "{{ drystone_cli }} status"
  delegate_to: "{{ drystone_speaker }}"
  register: drystone_status
  changed_when: false
  check_mode: false
  when: drystone_speaker_state.member and drystone_can_ask | bool

# Only drystone_closed=true closes a cluster that exists: its clients may have no keys. Of a cluster that exists and cannot be
# asked, check mode says nothing.
- name: See whether the cluster is left alone
  ansible.builtin.set_fact:
    drystone_left_alone: >-
      {{ (drystone_state.member or drystone_members | length > 0) if drystone_status.stdout is not defined
      else (not drystone_must_close and (drystone_status.stdout | from_json).access.clients | default('open') != 'keys') }}

- name: Refuse what an open cluster cannot do
  ansible.builtin.fail:
    msg: The cluster is open, so drystone_encrypt and the group drystone_clients need drystone_closed=true
  when:
    - drystone_left_alone | bool and drystone_status is not skipped
    - drystone_named_clients | length > 0 or drystone_encrypt | default(false, true) | bool

- name: Close the cluster
  when: not drystone_left_alone | bool
  vars:
    drystone_cluster: "{{ drystone_status.stdout | default('{}') | from_json }}"
    drystone_admitted: "{{ drystone_cluster.access.clients | default('open') }}"
    drystone_recodes: >-
      {{ drystone_encrypt | string | length > 0 and drystone_encrypt | bool != drystone_cluster.access.encrypt | default(false) }}
    drystone_absent: "{{ drystone_reached.results | selectattr('unreachable', 'defined') | map(attribute='item') | list }}"
  block:
    - name: Say what changes
      ansible.builtin.debug:
        msg: "{{ item.what }}"
      loop:
        - {due: "{{ drystone_admitted != 'keys' }}", what: The cluster will let nobody in without a key}
        - {due: "{{ drystone_recodes }}", what: "Encryption will be {{ 'on' if drystone_encrypt | default(false, true) | bool else 'off' }}"}
      loop_control:
        label: "{{ item.what }}"
      changed_when: true
      when: item.due

    # Also in the middle: this waits until all nodes have the secret.
    - name: Let clients in with a key and without
      ansible.builtin.command: "{{ drystone_cli }} cluster secure"
      changed_when: true
      when: drystone_admitted != 'keys' and not ansible_check_mode

    - name: Look for the secret
      ansible.builtin.import_tasks: look.yml

    - name: List the keys
      ansible.builtin.command: "{{ drystone_cli }} key ls"
      delegate_to: "{{ drystone_speaker }}"
      register: drystone_keys
      changed_when: false
      check_mode: false
      when: drystone_client_hosts | length > 0 and (drystone_admitted != 'open' or not ansible_check_mode)

    - name: See which clients answer
      ansible.builtin.ping:
      delegate_to: "{{ item }}"
      loop: "{{ drystone_client_hosts }}"
      register: drystone_reached
      ignore_unreachable: true

    - name: Give those their keys
      ansible.builtin.include_tasks: key.yml
      loop: "{{ drystone_client_hosts | reject('in', drystone_absent) | list }}"
      loop_control:
        loop_var: drystone_client

    - name: Lock no client out
      ansible.builtin.fail:
        msg: No answer from {{ drystone_absent | join(', ') }}. Clients without a key are let in until all have one.
      when: drystone_admitted != 'keys' and drystone_absent | length > 0

    # It is refused while a client without a key is connected, and names it.
    - name: Let in only those with a key
      ansible.builtin.command: "{{ drystone_cli }} cluster secure --finish"
      register: drystone_now
      until: drystone_now.rc == 0
      retries: "{{ drystone_key_tries }}"
      delay: 1
      changed_when: true
      when: drystone_admitted != 'keys' and not ansible_check_mode

    - name: Turn encryption on or off
      ansible.builtin.command: "{{ drystone_cli }} cluster secure --encrypt {{ 'on' if drystone_encrypt | bool else 'off' }}"
      changed_when: true
      when: drystone_recodes and not ansible_check_mode
  rescue:
    - name: Fail
      ansible.builtin.import_tasks: refused.yml
