- name: Give the reason alone
  ansible.builtin.fail:
    msg: "{{ ansible_failed_result.stderr | default(ansible_failed_result.msg, true) }}"
