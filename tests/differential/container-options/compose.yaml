# A terminal or open input keeps a shell running, and the log size is limited.
services:
  terminal: {image: busybox, command: sh, tty: true, stop_grace_period: 0s}
  input: {image: busybox, command: sh, stdin_open: true, stop_grace_period: 0s}
  noisy:
    image: busybox
    command: sh -c 'echo first; seq 5000; echo last'
    logging: {options: {max-size: 10k, max-file: "2"}}
