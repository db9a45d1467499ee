# Unquoted numbers are normalized, and anchors are merged.
x-common: &common {VERSION: 1.10, REPLACED: anchor}
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    environment:
      <<: *common
      REPLACED: service
      QUOTED: "022"
      OCTAL: 022
      NOT_OCTAL: 089
      HEX: 0x1F
      ZERO: 0
      RANGE: 0-3
      GROUPED: -1_000
      WHOLE: 2.0
      SMALL: 0.00001
      MILLION: 1e6
      LONG: 12345678901234567890
      TOO_LONG: 12345678901234567890123
      ADDRESS: 10.0.0.1
      BOOLEAN: True
      WORD: yes
