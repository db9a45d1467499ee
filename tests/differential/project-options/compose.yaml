# Files, profiles and variables are selected by options and by COMPOSE_* variables.
services:
  app: {image: "busybox:${TAG:-none}"}
  tool: {image: nginx, profiles: [tools]}
