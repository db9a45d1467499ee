# ansible-playbook -i 10.0.0.1,10.0.0.2,10.0.0.3 site.yml -e conduct_release=/path/to/release
- name: Run a conduct cluster
  hosts: all
  become: true
  roles: [conduct]
