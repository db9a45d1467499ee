# One-off containers get their options, input and exit status without a deployed project.
services:
  tool:
    image: busybox
    entrypoint: [echo, entry]
    command: [default]
    environment: {A: file, B: file}
    secrets: [key]
secrets:
  key: {file: ./compose.yaml}
