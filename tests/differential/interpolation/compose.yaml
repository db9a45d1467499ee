# Variables are expanded with defaults, alternatives and escapes.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    environment:
      PLAIN: $WORD ${WORD}s $$WORD
      DEFAULT: ${EMPTY:-a}|${EMPTY-b}|${MISSING-c}
      ALTERNATIVE: ${EMPTY:+a}|${EMPTY+b}|${MISSING+c}
      NESTED: ${MISSING:-${EMPTY:-$WORD}}
      BRACES: ${MISSING:-{a}b} ${MISSING:-c{d}
      PROJECT: ${COMPOSE_PROJECT_NAME}
      WORD:
