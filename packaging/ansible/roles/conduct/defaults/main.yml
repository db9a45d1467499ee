# The release: a URL with https that you trust, or a folder on the machine that runs Ansible.
conduct_release: ""

# Set to false to manage system packages, such as runc and restic, yourself.
conduct_install_dependencies: true

# The machine that creates the cluster, if no host is a node yet. Later any core node makes the join
# tokens, so include one when you use --limit. The default is the first host of the inventory.
conduct_first: "{{ groups['all'] | first }}"

# The address at which the other nodes reach a machine. Empty: conductd detects it.
conduct_address: ""

# Settings of new nodes, such as {conduct.duty: agent}. The role does not support conduct.state-dir.
conduct_settings: {}

# Gets the login of the first administrator, on the machine that runs Ansible.
conduct_login_file: "{{ playbook_dir }}/admin.login"
