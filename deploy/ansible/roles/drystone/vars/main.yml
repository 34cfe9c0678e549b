drystone_look_script: "{{ lookup('file', 'look') }}"
drystone_state: "{{ drystone_looked.stdout | from_json }}"
# Older programs, to which one may go back, do not find the cluster by themselves.
drystone_cli: "drystone --json --cluster {{ drystone_state.addresses | quote }}"
drystone_voter_hosts: >-
  {{ groups['drystone'] | zip(groups['drystone'] | map('extract', hostvars) | map(attribute='drystone_voter', default=false)
  | map('bool')) | selectattr(1) | map('first') | list }}
drystone_flags: >-
  --json --yes --no-wait --host {{ drystone_host | quote }}
  --control-port {{ drystone_control_port }} --data-port {{ drystone_data_port }} --http-port {{ drystone_http_port }}
  {% for disk in drystone_disks %} --disk {{ disk | quote }}{% endfor %}
  {% if drystone_node_id | int > 0 %} --id {{ drystone_node_id }}{% endif %}
  {% if drystone_address %} --address {{ drystone_address | replace('[', '') | replace(']', '') | quote }}{% endif %}
  {% if drystone_slices %} --slices {{ drystone_slices }}{% endif %}
  {% if drystone_wipe_disks | bool and not drystone_state.member %} --force{% endif %}
  --set={{ drystone_node_extra | quote }}
drystone_create: >-
  drystone cluster create {{ drystone_flags }}{% if drystone_cluster_id %} --cluster-id {{ drystone_cluster_id }}{% endif %}
