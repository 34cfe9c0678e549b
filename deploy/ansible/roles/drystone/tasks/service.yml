# Keeps the service drystone_service, which is `serve` or `attach`, running with its template and with drystone_service_secrets.
- name: Keep drystone-{{ drystone_service }}
  vars:
    drystone_unit: drystone-{{ drystone_service }}
    drystone_env_file: "{{ drystone_service }}.env"
    drystone_env_text: "{{ lookup('template', drystone_env_file ~ '.j2') }}"
    drystone_unit_state: "{{ drystone_unit_looked.stdout | from_json }}"
    drystone_unit_look: "{{ ['sh', '-c', drystone_look_script, 'look', drystone_service] + drystone_service_inputs }}"
    drystone_kept_dir: "{{ drystone_former_dir }}-{{ drystone_service }}"
    drystone_kept_files: "{{ [drystone_env_file] + drystone_service_secrets | list }}"
    # Check mode has written nothing that would make the process stale.
    drystone_is_outdated: >-
      {{ drystone_unit_state.stale or (ansible_check_mode and (drystone_env_written is changed or drystone_service_is_renewed | bool)) }}
    drystone_starts: "{{ not drystone_unit_state.runs or (drystone_is_outdated | bool and drystone_service_restarts | bool) }}"
  block:
    - name: Look at the service
      ansible.builtin.command:
        argv: "{{ drystone_unit_look }}"
      register: drystone_unit_looked
      changed_when: false
      check_mode: false

    - name: Have the service's program judge its settings
      when: drystone_unit_state.checks
      block:
        - name: Try the settings
          ansible.builtin.command:
            argv: [sh, -c, "{{ drystone_try_service_script }}", try-service, "{{ drystone_service }}", "{{ drystone_env_file }}"]
            stdin: |-
              {% for name, text in (drystone_service_secrets | combine({drystone_env_file: drystone_env_text})).items() %}
              {{ name }} {{ text | string | b64encode }}
              {% endfor %}
              metrics.token {{ drystone_metrics_token | string | b64encode }}
          no_log: true
          changed_when: false
          check_mode: false
      rescue:
        - name: Fail
          ansible.builtin.import_tasks: refused.yml

    # A restart may be due from an earlier run, which has then kept them already.
    - name: Keep the settings with which the service runs
      ansible.builtin.shell: >-
        cd /etc/drystone && rm -rf {{ drystone_kept_dir }} && install -d -m 0700 {{ drystone_kept_dir }} &&
        for file in {{ drystone_kept_files | join(' ') }}; do [ ! -f $file ] || cp -p $file {{ drystone_kept_dir }}; done
      changed_when: false
      when: drystone_unit_state.runs and not drystone_unit_state.stale and not ansible_check_mode

    - name: Ask which of its parts fail already
      ansible.builtin.include_tasks: parts.yml
      when: drystone_service == 'serve'

    # The loop has only names: a text would be shown.
    - name: Give it its certificates and keys
      ansible.builtin.include_tasks: secret.yml
      vars:
        drystone_secret_text: "{{ drystone_service_secrets[drystone_secret_file] }}"
      loop: "{{ drystone_service_secrets | list }}"
      loop_control:
        loop_var: drystone_secret_file

    - name: Write its settings
      ansible.builtin.template:
        src: "{{ drystone_env_file }}.j2"
        dest: /etc/drystone/{{ drystone_env_file }}
        owner: root
        group: root
        mode: "0644"
      register: drystone_env_written

    - name: Look at the service again
      ansible.builtin.command:
        argv: "{{ drystone_unit_look }}"
      register: drystone_unit_looked
      changed_when: false
      check_mode: false

    - name: Say that it is started
      ansible.builtin.debug:
        msg: "{{ drystone_unit }} of {{ inventory_hostname }} is {{ 'restarted' if drystone_unit_state.runs else 'started' }}"
      changed_when: ansible_check_mode
      when: drystone_starts | bool

    - name: Start the service
      ansible.builtin.include_tasks: start_service.yml
      when: not ansible_check_mode
