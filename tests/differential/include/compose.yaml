# An included file has its own directory and default variables.
include: [part/services.yaml]
