# Env files support quotes and variables, and later sources take precedence.
services:
  app:
    image: busybox
    command: sleep 600
    stop_signal: KILL
    env_file:
      - first.env
      - {path: raw.env, format: raw}
      - {path: missing.env, required: false}
    environment: [INLINE=inline, BOTH=inline]
