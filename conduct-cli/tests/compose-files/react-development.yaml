# valid: frontend
services:
  frontend:
    build:
      context: ./app
      target: development
      args:
        - NODE_ENV=development
        - NPM_TOKEN
    volumes:
      - ./app:/usr/src/app:cached # warning: changes are lost when the service is updated
      - /usr/src/app/node_modules
    ports: ["5173:5173", "9229-9230:9229-9230"]
    develop:
      watch: [{action: rebuild, path: package.json}]
