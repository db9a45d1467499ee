# valid: db, redis, migrate, web, worker
x-app: &app
  build: ./app
  env_file: app.env
  depends_on:
    migrate: {condition: service_completed_successfully}
    redis: {condition: service_started}
services:
  web:
    <<: *app
    command: gunicorn site.wsgi -b 0.0.0.0:8000
    ports: ["8000:8000"]
  worker:
    <<: *app
    command: [celery, -A, site, worker, -c, 4]
  migrate:
    <<: *app
    command: python manage.py migrate
    depends_on:
      db: {condition: service_healthy}
  db:
    image: postgres:16-alpine
    healthcheck:
      test: ["CMD-SHELL", "pg_isready -U $${POSTGRES_USER}"]
      interval: 5s
      timeout: 5s
      retries: 5
  redis:
    image: redis:alpine
