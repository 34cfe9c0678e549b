- name: Install the file service's unit
  ansible.builtin.copy:
    src: drystone-serve.service
    dest: /etc/systemd/system/drystone-serve.service
    owner: root
    group: root
    mode: "0644"
  when: drystone_package | length == 0

- name: Check that a certificate for S3 comes with its key
  ansible.builtin.assert:
    that: (drystone_s3_cert | length > 0) == (drystone_s3_key | length > 0)
    fail_msg: set both drystone_s3_cert and drystone_s3_key, or neither
    quiet: true

# The loop has only names: a text would be shown.
- name: Give it the certificate for S3
  ansible.builtin.include_tasks: secret.yml
  vars:
    drystone_secret_text: "{{ drystone_s3_key if drystone_secret_file == 's3.key' else drystone_s3_cert }}"
  loop: [s3.key, s3.crt]
  loop_control:
    loop_var: drystone_secret_file
  when: drystone_s3 | bool and drystone_s3_cert | length > 0

- name: Install the master keys of S3
  ansible.builtin.include_tasks: secret.yml
  vars:
    drystone_secret_file: s3-master.key
    drystone_secret_text: "{{ drystone_s3_master_key }}"
  when: drystone_s3_master_key | length > 0

- name: Check that a certificate for the API comes with its key
  ansible.builtin.assert:
    that: (drystone_api_cert | length > 0) == (drystone_api_key | length > 0)
    fail_msg: set both drystone_api_cert and drystone_api_key, or neither
    quiet: true

- name: Give it the certificate for the API
  ansible.builtin.include_tasks: secret.yml
  vars:
    drystone_secret_text: "{{ drystone_api_key if drystone_secret_file == 'api.key' else drystone_api_cert }}"
  loop: [api.key, api.crt]
  loop_control:
    loop_var: drystone_secret_file
  when: drystone_api_cert | length > 0

- name: Write its settings
  ansible.builtin.template:
    src: serve.env.j2
    dest: /etc/drystone/serve.env
    owner: root
    group: root
    mode: "0644"

- name: Look at the file service
  ansible.builtin.import_tasks: look.yml

# Not blocking: the cluster may need hosts that come after this one. In check mode the unit may not be there yet.
- name: Start it, now and at boot, or restart it if its program, unit or settings have changed
  ansible.builtin.systemd:
    name: drystone-serve
    enabled: true
    state: "{{ 'restarted' if drystone_state.serve_stale else 'started' }}"
    daemon_reload: true
    no_block: true
  when: not ansible_check_mode
