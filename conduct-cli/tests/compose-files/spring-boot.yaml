# valid: backend
services:
  backend:
    build:
      dockerfile_inline: |
        FROM eclipse-temurin:21
        COPY app /app
    restart: on-failure:5
    labels: ["com.example.team=payments", com.example.critical]
    secrets:
      - source: database
        target: spring.datasource.password
      - token
secrets:
  database: {external: true, name: prod-database}
  token: {environment: TAG}
