# valid: scheduler, webserver
x-common:
  &common
  image: ${AIRFLOW_IMAGE:-apache/airflow:2.9.1}
  environment:
    &environment
    AIRFLOW__CORE__FERNET_KEY: ''
    AIRFLOW__CORE__LOAD_EXAMPLES: 'false'
  user: "${AIRFLOW_UID:-50000}:0"
x-logging: &logging
  logging:
    driver: json-file
services:
  webserver:
    <<: [*common, *logging]
    command: webserver
    environment:
      <<: *environment
      WORKERS: 2
  scheduler:
    <<: [*common, *logging]
    command:
      - bash
      - -c
      - |
        echo "$$(date) $${HOSTNAME}"
        exec airflow scheduler
