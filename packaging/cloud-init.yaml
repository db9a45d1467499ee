#cloud-config
# Makes a new machine a node at its first boot. Replace RELEASE_URL by the https URL of a release, and
# JOIN_TOKEN by the output of this command on any core node; add --duty agent for agents:
#   conductd token --quiet --nodes NUMBER --minutes 15
# Programs on the machine can read user data, so make the token for exactly the machines that you create.
write_files:
  - path: /run/conduct-join-token
    permissions: "0600"
    content: JOIN_TOKEN
runcmd:
  - |
    set -e
    curl -fsSL --retry 10 --retry-all-errors -o /run/conduct-install.sh RELEASE_URL/install.sh
    sh /run/conduct-install.sh --from RELEASE_URL
    /usr/local/bin/conductd join --token-file /run/conduct-join-token
    rm /run/conduct-install.sh /run/conduct-join-token
