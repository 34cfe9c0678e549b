- name: Install the file service's unit
  ansible.builtin.copy:
    src: drystone-serve.service
    dest: /etc/systemd/system/drystone-serve.service
    owner: root
    group: root
    mode: "0644"
  register: drystone_serve_unit
  when: drystone_package | length == 0

- name: See whether the node serves by now
  ansible.builtin.import_tasks: look.yml

- name: Run the file service
  ansible.builtin.include_tasks: service.yml
  vars:
    drystone_service: serve
    drystone_service_inputs: [/etc/drystone/serve.env, /etc/drystone/metrics.token]
    drystone_service_is_renewed: "{{ drystone_is_renewed | bool or drystone_has_new_token | bool or drystone_serve_unit is changed }}"
    drystone_service_restarts: true
    drystone_service_secrets: >-
      {{ {'s3.crt': drystone_s3_cert if drystone_s3 | bool else '', 's3.key': drystone_s3_key if drystone_s3 | bool else '',
      's3-master.key': drystone_s3_master_key, 'api.crt': drystone_api_cert, 'api.key': drystone_api_key}
      | dict2items | selectattr('value') | items2dict }}
