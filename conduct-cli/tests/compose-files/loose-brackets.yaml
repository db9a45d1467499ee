# valid: flags
services:
  flags:
    image: example/flags
    platform: ""
    command: [
      "start",
      "--uri", "file:./flags.json"
    ]
    healthcheck:
      test: ["CMD-SHELL",
      "wget -q
  http://localhost/"
      ]
    mem_limit: 256m
    memswap_limit: 1g # warning: a service with a memory limit gets no swap
    volumes: ["traps:/traps:roz"] # warning: the option roz has no effect
volumes:
  traps:
