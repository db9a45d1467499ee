# A command string is split into words without a shell.
services:
  app:
    image: busybox
    entrypoint: [printf, '<%s>\n']
    command: >-
      plain "a \"b\" c\.d" 'e\.f' g\ h '' "first\nsecond" $$(i j) `k l` 2>file && dropped
