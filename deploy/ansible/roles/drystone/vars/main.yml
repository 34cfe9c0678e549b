drystone_await_script: "{{ lookup('file', 'await') }}"
drystone_build_script: "{{ lookup('file', 'build') }}"
drystone_contents_script: "{{ lookup('file', 'contents') }}"
drystone_drives_script: "{{ lookup('file', 'drives') }}"
drystone_look_script: "{{ lookup('file', 'look') }}"
drystone_release_script: "{{ lookup('file', 'release') }}"
drystone_try_service_script: "{{ lookup('file', 'try-service') }}"
drystone_state: "{{ drystone_looked.stdout | from_json }}"
# The host that asks the cluster, and its state: this one, unless stand_in.yml has chosen another.
drystone_speaker: "{{ drystone_stand_in[0] if drystone_stand_in | default([]) else inventory_hostname }}"
drystone_speaker_state: "{{ drystone_stand_in[1] if drystone_stand_in | default([]) else drystone_state }}"
drystone_can_ask: "{{ drystone_speaker_state.serves or not ansible_check_mode }}"
# A node's own secret is named: a client's key on that host must not take its place.
drystone_program: >-
  {{ 'env DRYSTONE_KEY_FILE=' ~ drystone_speaker_state.secret | quote ~ ' ' if drystone_speaker_state.secret else '' }}drystone
drystone_cli: "{{ drystone_program }} --json --cluster {{ drystone_speaker_state.addresses | quote }}"
# Enough tries, a second apart, to outlast drystone_wait_seconds.
drystone_tries: "{{ drystone_wait_seconds | int + 2 }}"
drystone_voter_hosts: >-
  {{ groups['drystone'] | zip(groups['drystone'] | map('extract', hostvars) | map(attribute='drystone_voter', default=false)
  | map('bool')) | selectattr(1) | map('first') | list }}
drystone_must_close: "{{ drystone_closed | default(false, true) | bool }}"
drystone_is_open: "{{ drystone_closed | string | length > 0 and not drystone_must_close }}"
# Nodes need no key: they have the cluster's secret.
drystone_named_clients: "{{ groups['drystone_clients'] | default([]) | reject('in', groups['drystone']) | list }}"
drystone_client_hosts: >-
  {{ (drystone_named_clients + groups['drystone_hypervisors'] | default([])) | reject('in', groups['drystone']) | unique | list }}
drystone_key_names: >-
  {% for host in drystone_client_hosts %}{{ hostvars[host].drystone_key_name | default(host) }} {% endfor %}
drystone_wanted_disks: "{{ drystone_disks + drystone_found_disks | default([]) }}"
drystone_fast_disks: "{{ drystone_fast | list + drystone_fast.values() | flatten }}"
# What this run has changed on the host, or in check mode would have.
drystone_is_renewed: >-
  {{ [drystone_copied | default({}), drystone_program_copied | default({}), drystone_unit_copied | default({})] | select('changed') | list | length > 0 }}
drystone_has_new_token: "{{ 'metrics.token' in drystone_written_secrets | default([]) }}"
drystone_restarts: >-
  {{ drystone_state.stale or (ansible_check_mode and drystone_state.serves
  and (drystone_is_renewed | bool or drystone_has_new_token | bool or drystone_has_new_settings | default(false) | bool)) }}
drystone_switches: [drystone_all_blank_disks, drystone_attach_restart, drystone_closed, drystone_encrypt, drystone_rdma, drystone_risk_outage,
                    drystone_s3, drystone_serve, drystone_voter, drystone_wait_clean, drystone_wipe_disks]
drystone_bad_switches: >-
  {{ drystone_switches | zip(query('vars', *drystone_switches) | map('string') | map('lower'))
  | rejectattr(1, 'in', ['', 'true', 'false', 'yes', 'no', 'on', 'off', '1', '0']) | map('first') | list }}
drystone_flags: >-
  --json --yes --no-wait --host {{ drystone_host | quote }}
  --control-port {{ drystone_control_port }} --data-port {{ drystone_data_port }} --http-port {{ drystone_http_port }}
  {% for disk in drystone_wanted_disks %} --disk {{ disk | quote }}{% endfor %}
  {% if drystone_node_id | int > 0 %} --id {{ drystone_node_id }}{% endif %}
  {% if drystone_address %} --address {{ drystone_address | replace('[', '') | replace(']', '') | quote }}{% endif %}
  {% if drystone_cluster_network %} --cluster-network {{ drystone_cluster_network | quote }}{% endif %}
  {% if drystone_slices %} --slices {{ drystone_slices }}{% endif %}
  {% if drystone_wipe_disks | bool and not drystone_state.member %} --overwrite{% endif %}
  --set={{ drystone_node_extra | quote }}
  {% if drystone_metrics_token %} --set='metrics_token_file = "{{ drystone_token_file | default('/etc/drystone/metrics.token') }}"'{% endif %}
drystone_create: >-
  {{ drystone_program }} cluster create {{ drystone_flags }}{% if drystone_cluster_id %} --cluster-id {{ drystone_cluster_id }}{% endif %}
# The same as a dry run. The token for the metrics comes by standard input, for a drystone_token_file that is drystone_trial_token.
drystone_trial_token: /run/drystone-trial.token
# Ansible passes no empty input, and without pipelining the command would then wait for its terminal.
drystone_trial_input: "{{ drystone_metrics_token | default('none', true) }}"
drystone_trial: >-
  trap 'rm -f {{ drystone_trial_token }}' EXIT; umask 077; cat >{{ drystone_trial_token }}; {{ drystone_create }} --dry-run
# The settings with which the running node has started.
drystone_former_dir: /run/drystone-former
# The oldest release whose nodes can run beside those of this one.
drystone_oldest_release: 0.14.0
# The failure domains, the smallest first.
drystone_domains: [disk, host, rack, room, site]
# Seconds after which the file service has tried its parts, and has read its files again.
drystone_parts_seconds: 6
# Seconds for running clients to turn to a new key file.
drystone_key_tries: 15
