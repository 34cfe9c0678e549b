galaxy_info:
  role_name: drystone
  author: Drystone
  description: Installs and runs a Drystone storage node, on Debian, Ubuntu or Enterprise Linux
  license: Apache-2.0
  min_ansible_version: "2.12"
  platforms:
    - name: Debian
      versions: [all]
    - name: Ubuntu
      versions: [all]
    - name: EL
      versions: [all]
dependencies: []
