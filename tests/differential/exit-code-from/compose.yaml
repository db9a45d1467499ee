# A test run stops the project and returns the status of the tests, every time.
services:
  db: {image: busybox, command: sleep 600, stop_grace_period: 0s}
  tests: {image: busybox, command: "sh -c 'echo tested; exit ${STATUS:-0}'"}
