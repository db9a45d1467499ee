# valid: keycloak
name: login
services:
  keycloak:
    image: quay.io/keycloak/keycloak:${TAG:?set it in .env}
    command: [start, --optimized]
    env_file:
      - app.env
      - path: ./local.env
        required: false
    environment:
      KC_HOSTNAME: ${PUBLIC_HOST:-${COMPOSE_PROJECT_NAME}.example.com}
      KC_LOG_LEVEL:
