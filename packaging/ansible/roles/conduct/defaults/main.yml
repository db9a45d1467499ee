# The release: a URL, or a folder on the machine that runs Ansible.
conduct_release: ""

# The machine that creates the cluster and makes join tokens. It must stay the same in later runs.
conduct_first: "{{ ansible_play_hosts_all | first }}"

# The address at which the other nodes reach a machine. Empty: conductd detects it.
conduct_address: ""

# Settings of new nodes, such as {conduct.duty: agent}.
conduct_settings: {}

# Gets the login of the first administrator, on the machine that runs Ansible.
conduct_login_file: "{{ playbook_dir }}/admin.login"
