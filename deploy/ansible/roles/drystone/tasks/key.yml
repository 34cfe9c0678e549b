# The cluster never shows a key again. So a comment in the file says what it was made for, and a file that says otherwise is
# replaced.
- name: Keep the key of {{ drystone_client }}
  vars:
    drystone_name: "{{ hostvars[drystone_client].drystone_key_name | default(drystone_client) }}"
    drystone_rights: "{{ hostvars[drystone_client].drystone_key_rights | default('--role user', true) | trim }}"
    drystone_comment: "# {{ drystone_name }} of cluster {{ drystone_cluster.cluster | default('') }}: {{ drystone_rights }}"
    drystone_exists: "{{ drystone_name | string in drystone_keys.stdout | default('[]') | from_json | map(attribute='name') }}"
    drystone_due: "{{ not drystone_exists or drystone_key_file.rc != 0 }}"
  block:
    - name: Look at its file
      ansible.builtin.command:
        argv: [grep, -qFx, "{{ drystone_comment }}", /etc/drystone/client.key]
      delegate_to: "{{ drystone_client }}"
      register: drystone_key_file
      failed_when: false
      changed_when: false
      check_mode: false

    # A key that exists keeps its rights, whatever they are.
    - name: Make sure that a new key has a scope
      ansible.builtin.fail:
        msg: Say which images {{ drystone_client }} may use, as in drystone_key_rights="--pool ssd", or drystone_key_rights="--all-images"
      when: not drystone_exists and not drystone_rights is search('(^| )(-p|--pool|--image|--tenant|--all-images|--role[ =](admin|monitor|backup))')

    - name: Say what changes
      ansible.builtin.debug:
        msg: "{{ drystone_client }} gets a new key, {{ drystone_name }}: {{ drystone_rights }}"
      changed_when: true
      when: drystone_due

    - name: Give it a new key
      when: drystone_due and not ansible_check_mode
      block:
        - name: Set the rights
          ansible.builtin.command: >-
            {{ drystone_cli }} key replace-rights {{ drystone_name | quote }} {{ drystone_rights }}
            {{ '' if '--role' in drystone_rights else '--role user' }}
          delegate_to: "{{ drystone_speaker }}"
          changed_when: true
          when: drystone_exists
        - name: Draw the key
          ansible.builtin.command: >-
            {{ drystone_cli }} key {{ 'change' if drystone_exists else 'create' }} {{ drystone_name | quote }}
            {{ '' if drystone_exists else drystone_rights }}
          delegate_to: "{{ drystone_speaker }}"
          register: drystone_drawn
          no_log: true
          changed_when: true
        - name: Bring it there
          delegate_to: "{{ drystone_client }}"
          block:
            - name: Make the attach service's user
              ansible.builtin.import_tasks: user.yml
            - name: Write the file
              ansible.builtin.import_tasks: secret.yml
              vars:
                drystone_secret_file: client.key
                drystone_secret_text: "{{ drystone_comment }}\n{{ (drystone_drawn.stdout | from_json).key }}"
        - name: Drop the former one
          ansible.builtin.command: "{{ drystone_cli }} key rotate {{ drystone_name | quote }} --finish"
          delegate_to: "{{ drystone_speaker }}"
          register: drystone_now
          until: drystone_now.rc == 0
          retries: "{{ drystone_key_tries }}"
          delay: 1
          changed_when: true
          when: drystone_exists
